package approvecmd

import (
	"fmt"
	"io"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// isEveryday reports whether r concerns a key operation or a client's permissions, and has nothing suspicious. People
// approve these so often that they would stop reading a long review.
func isEveryday(r *operator.Review) bool {
	if r.Refusal != nil || len(r.UnknownKeys) > 0 || r.Requester.Role == "" {
		return false
	}
	if use := r.Terms.Use; use != nil {
		return use.Action.Verb() != fsm.Manage
	}
	return r.Terms.Permit != nil && r.Terms.Permit.Client != nil
}

// showLinesForApproval is like showLines. Unless the output is wide, it omits from an everyday review the lines that
// the console folds, which repeat the summary or cannot be checked.
func showLinesForApproval(a *cli.App, out io.Writer, r *operator.Review) error {
	if a.Output == "wide" || !isEveryday(r) {
		return showLines(a, out, r.Lines)
	}
	return showLines(a, out, briefLines(r))
}

// briefLines returns the summary of r, its requester, the lines that are not routine, and its progress.
func briefLines(r *operator.Review) []operator.Line {
	requester := r.Requester.Role + " " + r.Requester.Name
	if r.Requester.Source != "" { // only a node vouches for the name, so the approver needs the fingerprint
		requester = trust.Caller(r.Requester).String()
	}
	lines := []operator.Line{{Label: "request", Text: r.Summary}, {Label: "requested by", Text: requester}}
	folded := false // carries over from a line to its details
	for _, line := range r.Lines {
		folded = line.Code == operator.LineRoutine || line.Code == operator.LineQuote || (folded && line.Detail)
		if !folded {
			lines = append(lines, line)
		}
	}
	progress := fmt.Sprintf("%d of %d (unverified); the request expires at %s",
		len(r.Ceremony.Approvals), r.Ceremony.Needed, words.Time(time.UnixMilli(r.Terms.Expires)))
	return append(lines, operator.Line{Label: "approvals", Text: progress})
}
