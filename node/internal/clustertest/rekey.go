package clustertest

import (
	"cmp"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// RekeyStatus returns how far the rekey is, as the leader says.
func RekeyStatus(c *nodetest.Cluster) api.Rekey {
	leader := c.Leader()
	return *cmp.Or(APIOf(leader.Node).Status(c.T.Context(), leader.View(), false).DKEK.Rekey,
		&api.Rekey{Step: api.RekeyDone})
}

// OpenRekeyStep opens and approves the ceremony of the next rekey step. In the refill step, it provisions the first
// member by name that still has the former DKEK. It returns the zero ID for the drop step, which has no ceremony.
// It bypasses package operator, so that tests exercise the nodes' own checks.
func OpenRekeyStep(c *nodetest.Cluster) (id fsm.CeremonyID) {
	c.T.Helper()
	var openErr error
	var needed int
	defer func() {
		if openErr != nil {
			c.T.Logf("refused: %v", openErr)
		}
	}()
	c.Eventually("the step is opened", func() bool { // a node that has just started does not answer yet
		var opened *node.CeremonyInfo
		ctx, leader, options := c.T.Context(), c.Leader(), node.CeremonyOptions{}
		switch view := leader.View(); RekeyStatus(c).Step {
		case api.RekeyDone, api.RekeyDeal:
			opened, openErr = CeremoniesOf(leader.Node).OpenRekey(ctx, options)
		case api.RekeyRewrap:
			opened, openErr = CeremoniesOf(leader.Node).OpenRewrap(ctx, c.Members[0].ID(),
				c.Members[min(1, len(c.Members)-1)].ID(), options)
		case api.RekeyRefill:
			options.Node = slices.MinFunc(view.MembersWithFormerDKEK(),
				func(a, b *fsm.Member) int { return cmp.Compare(a.Name, b.Name) }).ID
			opened, openErr = CeremoniesOf(leader.Node).OpenProvision(ctx, options)
		case api.RekeyRetire:
			former, _ := view.FormerSharing()
			opened, openErr = CeremoniesOf(leader.Node).OpenRetire(ctx, former.KCV, options)
		default:
			openErr = nil
			return true
		}
		if openErr == nil {
			id, needed = opened.ID, opened.Needed
		}
		return openErr == nil
	})
	if id != (fsm.CeremonyID{}) {
		c.Approve(id, needed)
	}
	return id
}

// RekeyStep does the step that is due; of the refill, one device.
func RekeyStep(c *nodetest.Cluster) {
	c.T.Helper()
	before := RekeyStatus(c)
	if id := OpenRekeyStep(c); id != (fsm.CeremonyID{}) {
		c.Done(id)
	}
	awaitProgress(c, before)
}

func awaitProgress(c *nodetest.Cluster, before api.Rekey) {
	c.T.Helper()
	c.Eventually("the rekey is past "+before.Step, func() bool {
		now := RekeyStatus(c)
		return now.Step != before.Step || len(now.NotRefilled) < len(before.NotRefilled)
	})
}

// RekeyUpTo does steps until this one is due. It begins a rekey if none is under way.
func RekeyUpTo(c *nodetest.Cluster, step string) {
	c.T.Helper()
	if RekeyStatus(c).Step == api.RekeyDone {
		RekeyStep(c)
	}
	for now := RekeyStatus(c).Step; now != step; now = RekeyStatus(c).Step {
		if now == api.RekeyDone {
			c.T.Fatalf("the rekey has ended without the step %s", step)
		}
		RekeyStep(c)
	}
}
