package ceremony_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/share"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// While a node replays its log, it sees old sharings as current. It has erased their shares, which is no fault.
func TestAnErasedShareIsNotReportedMissing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitProven(t, c, 1)
		m := c.Leader()
		replayed := m.View()
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, 2))

		// Pause the maintenance, which would correct a wrong report.
		clustertest.HoldAt(m, "looking for proofs")
		clustertest.Must(t, share.ProposeHealthForTest(t.Context(), clustertest.SharesOf(m.Node), replayed))
		if self, _ := m.View().Member(m.ID()); !self.Share.OK || self.Share.Epoch != 2 {
			t.Errorf("the published health is %+v", self.Share)
		}
	})
}
