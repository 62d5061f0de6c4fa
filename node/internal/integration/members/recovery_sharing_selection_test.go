package members_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Some members have reported on later shares, and ended before they saw them proven. Before
// they continue with the backup's shares, the review warns of that. With the member that has the
// proof, the shares that came into force are used.
func TestARestoreSaysThatLaterSharesMayBeInForce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0")
		file := clustertest.Backup(t, c)
		knows := c.Members[2]
		for _, m := range c.Members[:2] {
			clustertest.OnFailpoint(m.Node, func(_ context.Context, point string) error {
				if point == "looking for proofs" {
					return errors.New("it ends before it has come to look")
				}
				return nil
			})
		}
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		c.Eventually("one has erased its old share", func() bool { return clustertest.ReadFile(knows.Config.Memory, "shares/1-1") == nil })
		settled(c)

		const warning = " has tested newer shares (epoch 2)"
		without := must(clustertest.PlanRestore(t, c, c.Members[:2], file, operator.Restore{AcceptLoss: true}))
		wantNote(t, without.Review(), "node-0"+warning)
		wantNote(t, without.Review(), "node-1"+warning)

		review := clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		if wantNote(t, review, "those of epoch 2 stay current"); strings.Contains(fmt.Sprint(review), warning) {
			t.Errorf("the review is %q", review)
		}
		clustertest.ReplaceDevice(t, c, c.Follower(), "k-0")
		if row := clustertest.Reshare(t, c, node.CeremonyOptions{}); row.Outcome != fsm.OutcomeSuccess {
			t.Fatalf("a reshare then: %s: %s", row.Outcome, row.Detail)
		}
		row, _ := c.Leader().View().ProvenSharing()
		clustertest.AwaitOnlyShares(c, clustertest.AwaitProven(t, c, row.Plan.Epoch))
	})
}

// Shares on which a holder has not reported never came into force, so it does not warn about them.
func TestARestoreKnowsWhichSharesNeverCameIntoForce(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.AwaitDevices(c)
		file := clustertest.Backup(t, c)
		slow := c.Members[0]
		clustertest.OnFailpoint(slow.Node, func(_ context.Context, point string) error {
			if point == "gathered" {
				return errors.New("its scratch device is slow")
			}
			return nil
		})
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Eventually("the others have reported", func() bool {
			row, _ := c.Leader().View().Ceremony(id)
			return len(row.Reports) == 2
		})
		virtualtime.Sleep(time.Second)
		settled(c)
		review := fmt.Sprint(must(clustertest.PlanRestore(t, c, c.Members, file, operator.Restore{AcceptLoss: true})).Review())
		for _, m := range c.Members {
			if warns := strings.Contains(review, m.Name+" has tested newer shares"); warns != (m != slow) {
				t.Errorf("%s warns: %v", m.Name, warns)
			}
		}
	})
}
