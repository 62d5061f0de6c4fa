package ceremonycmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// purposeOfOpen is purposeOf, and tells the reshares apart that replace or retire a DKEK.
func purposeOfOpen(o *fsm.Open) string {
	switch {
	case o.Plan != nil && o.Plan.Fresh():
		return "reshare: replace the DKEK by a new one, which cannot be taken back"
	case o.Retire != dkek.KCV{}:
		return "reshare: erase the shares of the former DKEK for good, and deal new shares of the present one"
	}
	return purposeOf(o.Kind)
}

// explainRekey shows what follows from a step of a rekey.
func explainRekey(ctx context.Context, s *cli.Session, w io.Writer, o *fsm.Open, recipients []*fsm.RecipientStatement) {
	if strings.HasPrefix(o.Reason, api.OutageAccepted) {
		cli.Row(w, "WARNING", "this accepts an outage: a device may be erased although no other one serves its keys meanwhile")
	}
	switch {
	case o.Plan != nil && o.Plan.Fresh():
		cli.Row(w, "what follows", "no key can be made until the keys are rewrapped and devices have the new DKEK; uses go on")
	case o.Retire != dkek.KCV{}:
		cli.Row(w, "erases the former DKEK", o.Retire)
		cli.Row(w, "WARNING", "no backup from before the rewrap can then be restored, nor such a backup of a program that embeds the nodes")
	case o.Kind == fsm.CeremonyProvision && len(recipients) == 1 && isRefill(ctx, s, o, recipients[0].Node.Node):
		cli.Row(w, "part of (unverified)", "step 3 of a rekey: the device has the former DKEK, and gets the new one")
	case o.Rewrap != nil:
		cli.Row(w, "WARNING", "the hosts that get shares see both DKEKs and every key, also keys with a rule")
		cli.Row(w, "writer", nodeName(s, o.Rewrap.Writer))
		for _, r := range recipients {
			if r.Node.Node != o.Rewrap.Writer {
				cli.Row(w, "checker", nodeName(s, r.Node.Node))
			}
		}
		cli.Row(w, "former DKEK", fmt.Sprintf("epoch %d (KCV %s)", o.Rewrap.Former.Epoch, o.Rewrap.Former.KCV))
	}
}

// isRefill reports whether the node that answers takes a provision for a step of a rekey.
func isRefill(ctx context.Context, s *cli.Session, o *fsm.Open, node dkek.NodeID) bool {
	var d api.DKEK
	if s.Call(ctx, api.DKEKStatus, nil, &d) != nil || d.Rekey == nil || d.KCV != o.Source.KCV.String() {
		return false
	}
	return slices.ContainsFunc(s.Members(), func(m api.Endpoint) bool {
		return m.ID == node.String() && slices.Contains(d.Rekey.NotRefilled, m.Name)
	})
}
