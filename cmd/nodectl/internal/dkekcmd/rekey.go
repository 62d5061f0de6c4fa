package dkekcmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// showRekey prints the progress of a rekey. It prints nothing if r is nil.
func showRekey(w io.Writer, r *api.Rekey) {
	switch {
	case r == nil:
		return
	case r.Number > 0: // the number of the next step
		cli.Row(w, "rekey", fmt.Sprintf("step %d of 5 is due: %s", r.Number, r.Step))
	case r.ReplacedAt != nil:
		cli.Row(w, "rekey", "done")
	default:
		cli.Row(w, "rekey", "none")
		return
	}
	if r.ReplacedAt != nil {
		former := fmt.Sprintf("KCV %s, replaced %s", r.FormerKCV, words.Time(*r.ReplacedAt))
		if r.FormerThreshold > 0 {
			former += fmt.Sprintf(", any %d of %s", r.FormerThreshold, strings.Join(r.FormerHolders, ", "))
		}
		cli.Row(w, "  former DKEK", former)
	}
	if r.NotRewrapped > 0 {
		cli.Row(w, "  not rewrapped", words.Count(r.NotRewrapped, "key version"))
	}
	if len(r.NotRefilled) > 0 {
		cli.Row(w, "  not refilled", strings.Join(r.NotRefilled, ", "))
	}
	cli.Row(w, "  now", r.Todo)
}
