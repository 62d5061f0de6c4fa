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

// reportJSON prints an error as one line on stderr. Stdout may hold a document already, as after
// cluster diagnose, and scripts take whatever is there for the result.
func (a *App) reportJSON(err error, message, hint string) {
	var shown jsonError
	var said *api.Error
	var doubtful *client.OutcomeUnknownError
	if errors.As(err, &said) {
		shown.Error = *said
	}
	switch {
	case errors.As(err, new(*UsageError)):
		shown.Code = CodeUsage
	case errors.As(err, &doubtful):
		shown.Code, shown.Request = CodeOutcomeUnknown, doubtful.Request
	case said == nil && errors.As(err, new(*client.UnreachableError)):
		shown.Code = CodeUnreachable
	}
	shown.Code, shown.Message, shown.Hint = cmp.Or(shown.Code, CodeFailed), message, hint
	if waits := (*stillPending)(nil); errors.As(err, &waits) && doubtful == nil {
		shown.Code, shown.Pending = api.CodeUnapproved, &waits.pending
	}
	writeJSON(a.Err, shown, "") // there is nowhere to report a failure
}

// asksForJSON reports whether a command line has --output json. Flags after a wrong one are not parsed.
func asksForJSON(args []string) bool {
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
