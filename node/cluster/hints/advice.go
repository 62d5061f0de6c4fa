package hints

import (
	"errors"
	"fmt"
	"maps"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
)

// A table maps causes to their advice. The advice is a format for [fmt.Sprintf], whose arguments are the operands.
type table map[cause.Kind]string

// advice is the table of all causes. Each of its parts is in a file that is named after its subject.
//
// A node that aborts a ceremony stores its own text as the detail, which may include advice. The records of earlier
// ceremonies therefore keep the wording that the table had then, and no program may depend on that wording.
var advice = join(
	table{cause.Other: "%s"},

	nodeAdvice,
	deviceAdvice,
	changeAdvice,
	shareAdvice,
	ceremonyAdvice,
	stateAdvice,

	operatorAdvice,
	approvalAdvice,
	planAdvice,
	rekeyAdvice,
	escrowAdvice,
	backupAdvice,
	restoreAdvice,

	requestAdvice,
	statusAdvice,
	keyAdvice,
	agentAdvice,
	protectionAdvice,
	clientAdvice,
)

func join(parts ...table) table {
	all := table{}
	for _, part := range parts {
		maps.Copy(all, part)
	}
	return all
}

// For returns the advice for a cause with its operands.
func For(kind cause.Kind, operands ...any) string { return fmt.Sprintf(advice[kind], operands...) }

// ForError returns the advice for the outermost cause in the chain of err, or "" if there is none.
func ForError(err error) string {
	if e, ok := errors.AsType[*cause.Error](err); ok {
		return For(e.Kind, e.Operands...)
	}
	return ""
}

// Explain returns the text of err, followed by its advice if it has any. It is for places that have no separate field
// for a hint, such as a log line or a warning.
func Explain(err error) string {
	if hint := ForError(err); hint != "" {
		return err.Error() + ": " + hint
	}
	return err.Error()
}

// ExplainResponse is like [Explain], for the error of a request to a node. It prefers the hint of an [api.Error],
// unless that is only the default for its code.
func ExplainResponse(err error) string {
	apiErr, ok := errors.AsType[*api.Error](err)
	if ok && apiErr.Hint != "" && apiErr.Hint != Default(apiErr.Code) {
		return err.Error() + ": " + apiErr.Hint
	}
	return Explain(err)
}
