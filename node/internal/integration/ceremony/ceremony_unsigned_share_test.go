package ceremony_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A share without a valid signature of its holder is refused, even if the share is right.
// The device is filled from the others.
func TestUnsignedShareIsRefused(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{})
		target := clustertest.BlankDevice(c, c.Members[2])
		for _, m := range c.Members[:2] {
			signWrongly(m.Node)
		}
		held := clustertest.HoldAt(target, "gathered")
		id := clustertest.OpenProvision(t, c.Leader(), node.CeremonyOptions{Node: target.ID(), Expires: 30 * time.Second})
		c.Approve(id, 1)
		c.Eventually("both were asked", func() bool {
			row, _ := c.Leader().View().Ceremony(id)
			return len(row.Releases) == 2
		})
		if row := clustertest.AwaitEnd(c, id); row.Outcome == "success" || held.Reached.Load() {
			t.Errorf("filled by shares that nobody signed: %s %s", row.Outcome, row.Detail)
		}
	})
}

// signWrongly makes the node answer with its share and an invalid signature.
func signWrongly(n *node.Node) {
	local.Handle(clustertest.LocalOf(n), ceremony.MethodRelease,
		func(ctx context.Context, from *fsm.Member, q ceremony.ShareRequest) (ceremony.ShareResponse, error) {
			answer, err := clustertest.CeremoniesOf(n).HandleRelease(ctx, from, q)
			if err == nil {
				answer.Signature[0] ^= 1
			}
			return answer, err
		})
}
