package cli

import (
	"cmp"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// These error codes originate in nodectl rather than in a node. Like the codes of the API, they are stable.
const (
	CodeUsage          api.Code = "usage"           // the command line is invalid
	CodeUnreachable    api.Code = "unreachable"     // no node responded
	CodeOutcomeUnknown api.Code = "outcome_unknown" // the change may have been made
	CodeFailed         api.Code = "failed"          // anything else
)

// jsonError is the format of an error under --output json. It is the API's error with nodectl's message and hint.
type jsonError struct {
	api.Error
	Request string `json:"request_id,omitempty"` // identifies a change whose outcome is unknown
}

// printJSONError prints an error as one line of JSON on stderr. It avoids stdout, which scripts treat as the result and
// which may already contain a document, as it does after "cluster diagnose".
func (a *App) printJSONError(err error, message, hint string) {
	var output jsonError
	var apiErr *api.Error
	var outcomeErr *client.OutcomeUnknownError
	if errors.As(err, &apiErr) {
		output.Error = *apiErr
	}
	switch {
	case errors.As(err, new(*usage.Error)):
		output.Code = CodeUsage
	case errors.As(err, &outcomeErr):
		output.Code, output.Request = CodeOutcomeUnknown, outcomeErr.Request
	case apiErr == nil && errors.As(err, new(*client.UnreachableError)):
		output.Code = CodeUnreachable
	}
	output.Code = cmp.Or(output.Code, CodeFailed)
	output.Message, output.Hint = message, hint

	// An interrupted wait for approvals is reported as unapproved, unless the change may already have been made.
	var pendingErr *approvalPendingError
	if errors.As(err, &pendingErr) && outcomeErr == nil {
		output.Code, output.Pending = api.CodeUnapproved, &pendingErr.pending
	}
	writeJSON(a.Err, output, singleLine) // there is nowhere to report a failure
}

// hasJSONOutputFlag reports whether args contain --output json or an equivalent form. It is needed because the flag
// parser stops at the first invalid flag, possibly before it reaches --output.
func hasJSONOutputFlag(args []string) bool {
	if end := slices.Index(args, "--"); end >= 0 {
		args = args[:end]
	}
	for i, arg := range args {
		joined := arg == "-ojson" || arg == "-o=json" || arg == "--output=json"
		separate := arg == "json" && i > 0 && (args[i-1] == "-o" || args[i-1] == "--output")
		if joined || separate {
			return true
		}
	}
	return false
}
