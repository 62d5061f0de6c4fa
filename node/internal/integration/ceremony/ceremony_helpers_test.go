package ceremony_test

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
)

// askShare requests a share of a ceremony from another node.
func askShare(ctx context.Context, n *node.Node, holder dkek.NodeID, method string, id fsm.CeremonyID) (sealed []byte, err error) {
	var answer ceremony.ShareResponse
	err = clustertest.LocalOf(n).CallMember(ctx, holder, method, ceremony.ShareRequest{Ceremony: id}, &answer)
	return answer.Sealed, err
}

// proposeAsNode commits a change of the node itself.
func proposeAsNode(ctx context.Context, n *node.Node, body fsm.Body) error {
	_, err := clustertest.LocalOf(n).ProposeAsSelf(ctx, body)
	return err
}

// dealRandomSecret replaces what this node deals in a ceremony: it deals a random secret
// instead of its share.
func dealWrongly(n *node.Node) error {
	for row := range clustertest.LocalOf(n).View().Ceremonies() {
		open, err := fsm.ParseCeremonyRequest(row.Open)
		if err != nil || row.Outcome != fsm.OutcomeOpen || open.Plan == nil && open.Escrow == nil {
			continue
		}
		wrong, err := dkek.Deal(approval.DealingPlanOf(open), clustertest.LocalOf(n).ID(), secret.Random(dkek.Size))
		if err != nil {
			return err
		}
		ceremony.DealForTest(clustertest.CeremoniesOf(n), row.ID, wrong)
	}
	return nil
}

// lookAtShares makes the node check its shares soon.
func lookAtShares(n *node.Node) { clustertest.SharesOf(n).RequestCheck() }

// sharesLookedAt makes the node check its shares, and waits until it has done so.
func sharesLookedAt(n *node.Node) bool {
	clustertest.SharesOf(n).EraseObsolete(clustertest.LocalOf(n).Context(), clustertest.LocalOf(n).View())
	return true
}

// wrapScratch wraps the next scratch device of this node.
func wrapScratch(n *node.Node, wrap func(hsm.Device) hsm.Device) {
	make := clustertest.ScratchOf(n).NewMemoryDevice
	clustertest.ScratchOf(n).NewMemoryDevice = func() hsm.Device { return wrap(make()) }
}
