package members_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func notesOn(t *testing.T, c *nodetest.Cluster, at *nodetest.Member, file []byte, plan *node.RecoveryPlan) string {
	t.Helper()
	s := clustertest.OpenStopped(t, c, at)
	defer s.Close()
	return strings.Join(s.NotesOn(plan, clustertest.ReadBackup(t, file)), "\n")
}

// Some members have reported on later shares, and ended before they saw them proven. Before
// they continue with the backup's shares, they say so and name the member that may know
// more. If that member comes back later, the shares that came into force are used after all.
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

		plan, err := clustertest.PlanRestore(t, c, c.Members[0], file, node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)})
		if err != nil {
			t.Fatal(err)
		}
		const says = " has tested newer DKEK shares (epoch 2), but cannot tell whether they became current"
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "node-0"+says) ||
			!strings.Contains(notes, "Create a plan on the other holders of epoch 2 (node-1, node-2) too") {
			t.Errorf("the plan says\n%s", notes)
		}
		if notes := notesOn(t, c, c.Members[0], file, plan); notes != "" {
			t.Errorf("the member that made the plan repeats it: %s", notes)
		}
		if notes := notesOn(t, c, c.Members[1], file, plan); !strings.Contains(notes, "node-1"+says) {
			t.Errorf("a member that follows says %q", notes)
		}
		if err := clustertest.Restore(t, c, knows, file, plan, clustertest.SignedBy(t, plan, c.Operators...)); err == nil ||
			!strings.Contains(err.Error(), "epoch 2 became current") {
			t.Errorf("the member that has seen the proof follows: %v", err)
		}

		clustertest.RestoreAll(t, c, c.Members[:2], file, node.RestoreOptions{AcceptLoss: true})
		c.Leader()
		clustertest.CheckSignAt(t, c.Members[0], "k-0")
		later := clustertest.Backup(t, c)
		settled(c)
		back := []*nodetest.Member{knows, c.Members[0], c.Members[1]}
		plan = clustertest.RestoreAll(t, c, back, later, node.RestoreOptions{AcceptLoss: true})
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "epoch 2, which this node has verified, remain current") ||
			strings.Contains(notes, says) {
			t.Errorf("the later plan says\n%s", notes)
		}
		clustertest.AwaitIncarnation(t, c, 3, 3)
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
		for _, m := range c.Members {
			plan, err := clustertest.PlanRestore(t, c, m, file, node.RestoreOptions{AcceptLoss: true})
			if err != nil {
				t.Fatal(err)
			}
			if warns := strings.Contains(strings.Join(plan.Notes, "\n"), "cannot tell whether they became current"); warns != (m != slow) {
				t.Errorf("%s warns: %v", m.Name, warns)
			}
		}
	})
}
