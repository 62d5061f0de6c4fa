package cli

import (
	"cmp"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Codes of errors that no node has sent. Like the codes of the API, they are stable.
const (
	CodeUsage          api.Code = "usage"           // a wrong command line
	CodeUnreachable    api.Code = "unreachable"     // no node answered
	CodeOutcomeUnknown api.Code = "outcome_unknown" // the change may have been made
	CodeFailed         api.Code = "failed"          // anything else
)

// jsonError is an error with --output json: the API's error, with nodectl's message and hint.
type jsonError struct {
	api.Error
	Request string `json:"request_id,omitempty"` // of a change whose outcome is unknown
}

// printJSONError prints an error as one line on stderr. Stdout may hold a document already, as after
// cluster diagnose, and scripts take whatever is there for the result.
func (a *App) printJSONError(err error, message, hint string) {
	var output jsonError
	var apiErr *api.Error
	var outcomeErr *client.OutcomeUnknownError
	if errors.As(err, &apiErr) {
		output.Error = *apiErr
	}
	switch {
	case errors.As(err, new(*UsageError)):
		output.Code = CodeUsage
	case errors.As(err, &outcomeErr):
		output.Code, output.Request = CodeOutcomeUnknown, outcomeErr.Request
	case apiErr == nil && errors.As(err, new(*client.UnreachableError)):
		output.Code = CodeUnreachable
	}
	output.Code, output.Message, output.Hint = cmp.Or(output.Code, CodeFailed), message, hint
	if pendingErr := (*approvalPendingError)(nil); errors.As(err, &pendingErr) && outcomeErr == nil {
		output.Code, output.Pending = api.CodeUnapproved, &pendingErr.pending
	}
	writeJSON(a.Err, output, "") // there is nowhere to report a failure
}

// hasJSONOutputFlag reports whether a command line has --output json. Flags after a wrong one are not parsed.
func hasJSONOutputFlag(args []string) bool {
	if end := slices.Index(args, "--"); end >= 0 {
		args = args[:end]
	}
	for i, arg := range args {
		if arg == "-ojson" || arg == "-o=json" || arg == "--output=json" || arg == "json" && i > 0 && (args[i-1] == "-o" || args[i-1] == "--output") {
			return true
		}
	}
	return false
}
