package members_test

import (
	"errors"
	"math"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// restoreRefused checks that a restore is refused for this reason, even with AcceptLoss.
func restoreRefused(t *testing.T, c *nodetest.Cluster, nodes []*nodetest.Member, file []byte, why string, request operator.Restore) {
	t.Helper()
	request.AcceptLoss = true
	if _, err := clustertest.PlanRestore(t, c, nodes, file, request); err == nil || !strings.Contains(err.Error()+" "+operator.Hint(err), why) {
		t.Errorf("got %v, want %q", err, why)
	}
}

// settled gives the members time to store what they know, and ends all of them.
func settled(c *nodetest.Cluster) {
	time.Sleep(5 * time.Second)
	clustertest.LoseLogs(c)
}

// A restore refuses the backup of another cluster, and one that would make a replaced node key valid again.
func TestRestoreRefusesABackupThatDoesNotFit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		foreign := nodetest.Start(t, 1)
		stranger := clustertest.Backup(t, foreign)
		without := clustertest.Backup(t, c)
		late := c.Add()
		rotated := c.Members[1]
		if _, err := clustertest.MembersOf(rotated.Node).RotateNodeKey(t.Context()); err != nil {
			t.Fatal(err)
		}
		c.Eventually("all know the new key", func() bool {
			for _, m := range c.Members {
				if row, ok := m.View().Member(rotated.ID()); !ok || row.Fingerprint != rotated.Fingerprint() {
					return false
				}
			}
			return true
		})
		id := rotated.ID()
		settled(c)
		for _, m := range c.Members { // so that no node knows how the new key followed from the former one
			clustertest.RemoveFile(m.Config.Memory, "later")
		}
		trusted := operator.Restore{Trust: []string{clustertest.TheBackup}}
		restoreRefused(t, c, c.Members, stranger, "no state to restore", operator.Restore{})
		restoreRefused(t, c, c.Members, stranger, "belongs to cluster", trusted)
		restoreRefused(t, c, c.Members, without, "after its key was rotated", trusted)

		rotated.Crash()
		trusted.AcceptLoss = true
		clustertest.RestoreAll(t, c, clustertest.Others(c, rotated), without, trusted)
		if _, isMember := late.View().Member(id); isMember || late.View().Count(fsm.TableMembers) != 3 {
			t.Error("the old key is valid again, or the member that joined after the backup is missing")
		}
	})
}

// Operators who were removed after the backup must not be able to approve again.
func TestRestoreRefusesFormerOperators(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2})
		before := clustertest.Backup(t, c)
		proposal := fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public()}, Approvals: 1}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		for _, m := range c.Members {
			c.Eventually("the new set is pinned", func() bool { return clustertest.Pinned(m.Node).Number == 2 })
		}
		settled(c)
		clustertest.RemoveFile(c.Members[0].Config.Memory, "later")
		restoreRefused(t, c, c.Members[:1], before, "the signed changes in the evidence end at set 1", operator.Restore{})
		clustertest.RestoreAll(t, c, c.Members, before, operator.Restore{AcceptLoss: true})
		if row, _ := c.Leader().View().Cluster(); row.Operators.Number != 2 || len(row.Operators.Operators) != 1 {
			t.Errorf("the operators are %+v", row.Operators)
		}
	})
}

// A restore goes back in time with the keys, and not with the policy, the operators or the
// members' own keys.
func TestRestoreKeepsThePresentRulesAndNodeKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		proposal := fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public()}, Approvals: 1, Policy: fsm.Policy{Copies: 2}}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		for range 2 {
			for _, m := range c.Members {
				clustertest.RotateKey(c, m)
			}
		}
		settled(c)
		// The cluster file no longer has the key that signed the backup.
		request := operator.Restore{AcceptLoss: true, Trust: []string{clustertest.TheBackup}}
		review := clustertest.RestoreAll(t, c, c.Members, file, request)
		wantNote(t, review, "operators changed: 2")
		wantNote(t, review, "member key rotated: node-0, node-1, node-2")
		if row, _ := c.Leader().View().Cluster(); row.Operators.Number != 2 || row.Policy.Copies != 2 {
			t.Errorf("the cluster is %+v", row)
		}
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		runs(t, c.Members...)
		clustertest.ReplaceDevice(t, c, c.Follower(), "k-0")

		// The same backup again: the changes are known after the restore too.
		settled(c)
		clustertest.RestoreAll(t, c, c.Members, file, request)
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		runs(t, c.Members...)
	})
}

// A node that did not know about a change of the operators accepts the chain in the backup.
func TestRestoreBringsOperatorsToANodeThatLagged(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2})
		lags := c.Follower()
		lags.Crash()
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(),
			fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public()}, Approvals: 1}, node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		file := clustertest.Backup(t, c)
		settled(c)
		c.Operators = c.Operators[:1]
		clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		c.Eventually("the set of the backup is pinned", func() bool { return clustertest.Pinned(lags.Node).Number == 2 })
		clustertest.ReplaceDevice(t, c, lags)
	})
}

// A member that was removed after the backup comes back only if the operators say so: a
// dishonest leader may have removed it.
func TestRestoreBringsARemovedMemberBackWhenAsked(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		first, gone := c.Members[0], c.Members[2]
		id := gone.ID()
		if err := first.ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), &fsm.MemberRemove{Node: id}); err != nil {
			t.Fatal(err)
		}
		<-gone.Done()
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll()
		request := operator.Restore{Base: clustertest.TheBackup, Trust: []string{clustertest.TheBackup}}
		without := must(clustertest.PlanRestore(t, c, c.Members, file, request))
		wantNote(t, without.Review(), "it responds, but the evidence shows that it was removed")
		request.Reinstate = []string{gone.Name}
		clustertest.RestoreAll(t, c, c.Members, file, request)
		clustertest.CheckSignAt(t, gone, "k-0")
		gone.Restart()
		clustertest.CheckSignAt(t, gone, "k-0")
	})
}

// Lost members are removed. The others continue without them, and report if there
// are too few shares.
func TestRestoreWithoutLostMembers(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		all := c.Members
		settled(c)
		c.Members = all[:2]
		clustertest.RestoreAll(t, c, all[:2], file, operator.Restore{AcceptLoss: true})
		clustertest.CheckSignAt(t, all[1], "k-0")
		clustertest.ReplaceDevice(t, c, all[1], "k-0") // t is 2, and two holders are left
		runs(t, all[:2]...)
	})
}

// Shares that were dealt after the backup stay in force; those of the backup are erased.
func TestRestoreGoesOnWithTheSharesThatThereAre(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 2)
		file := clustertest.Backup(t, c)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitProven(t, c, 2)
		c.Eventually("the old shares are erased", func() bool {
			for _, m := range c.Members {
				if len(m.Shares()) != 1 {
					return false
				}
			}
			return true
		})
		settled(c)
		wantNote(t, clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true}), "those of epoch 2 stay current")
		clustertest.AwaitProven(t, c, 2)
		clustertest.ReplaceDevice(t, c, c.Follower(), "k-0", "k-1")
		id = clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitProven(t, c, 4) // the backup may not have had an epoch 3
		clustertest.MakeKeys(t, c.Leader(), "after", 1)
		for _, m := range c.Members {
			clustertest.CheckSignAt(t, m, "after-0")
		}
		runs(t, c.Members...)
	})
}

// A backup from before there was a DKEK is refused. Of later shares, not every holder needs a proof.
func TestRestoreRefusesSharesThatAreGone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		blank := clustertest.Backup(t, c)
		c.CreateDKEK()
		file := clustertest.Backup(t, c)
		away := c.Members[2]
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitProven(t, c, 2)
		c.Eventually("proven at all", func() bool {
			for _, m := range c.Members {
				if shares := m.Shares(); len(shares) != 1 || !shares[0].Proven {
					return false
				}
			}
			return true
		})
		settled(c)
		clustertest.RemoveFile(away.Config.Memory, "proofs/2-1")
		clustertest.RemoveFile(away.Config.Memory, "proofs/1-1")
		restoreRefused(t, c, c.Members, blank, "before the DKEK was created", operator.Restore{})
		clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		clustertest.AwaitProven(t, c, 2)
		clustertest.ReplaceDevice(t, c, away)
	})
}

// A node that has only the backup's shares does not bring them back.
func TestRestoreUsesTheSharesThatOneMemberHasMissed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		file := clustertest.Backup(t, c)
		clustertest.AwaitProven(t, c, 1)
		late, knows := c.Members[2], c.Members[0]
		former := mustRead(late.Config.Memory, t, "shares/1-1")
		id := clustertest.OpenReshare(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		c.Done(id)
		clustertest.AwaitProven(t, c, 2)
		c.Eventually("the old shares are erased", func() bool { return len(late.Shares()) == 1 && len(knows.Shares()) == 1 })
		settled(c)
		for _, name := range []string{"proofs/2-1", "shares/2-1", "reported"} {
			clustertest.RemoveFile(late.Config.Memory, name)
		}
		clustertest.WriteFile(late.Config.Memory, "shares/1-1", former)
		r := must(clustertest.PlanRestore(t, c, c.Members, file, operator.Restore{AcceptLoss: true}))
		wantNote(t, r.Review(), "those of epoch 2 stay current")
		clustertest.Must(t, r.Finish()) // gives the node a share again
		clustertest.ReplaceDevice(t, c, knows, "k-0")
	})
}

// A dishonest leader may have made the nodes store numbers from which no log can
// continue. They stop every node, but not a restore.
func TestRestoreOverForgedNumbers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		d := startOnDisk(t)
		for _, m := range d.Members {
			forgeNumbers(t, m.Config.Dir)
		}
		clustertest.RestoreAll(t, d.Cluster, d.Members, d.file, operator.Restore{AcceptLoss: true})
		if view := d.m.View(); view.Incarnation() > uint64(time.Now().Unix()) || view.Index() > 1<<32 {
			t.Errorf("it continues from incarnation %d, entry %d", view.Incarnation(), view.Index())
		}
		clustertest.CheckSignAt(t, d.Leader(), "k-0")
		for _, m := range d.Members {
			m.Restart()
		}
		clustertest.CheckSignAt(t, d.Leader(), "k-0")
		runs(t, d.Members...)
	})
}

// mustRead returns the content of a file in a folder.
func mustRead(m *node.Memory, t *testing.T, name string) []byte {
	t.Helper()
	content, err := clustertest.FilesOf(m).Read(name)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

// forgeNumbers writes the highest possible number into the records of an unused folder
// that say how far the node and the others have come.
func forgeNumbers(t *testing.T, dir string) {
	t.Helper()
	err := (&replog.OfflineLog{Dir: filepath.Join(dir, "raft")}).WriteAppliedIndex(replog.Position{Incarnation: math.MaxUint64, Index: math.MaxUint64})
	peers, openErr := members.OpenPeerIndexes(datadir.Dir(dir))
	for id := range peers.All() {
		peers.Advance(raft.ServerID(id), math.MaxUint64)
	}
	if err := errors.Join(err, openErr, peers.SavePending()); err != nil {
		t.Fatal(err)
	}
	store, err := raftboltdb.NewBoltStore(filepath.Join(dir, "raft", "log.db"))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(store.SetUint64([]byte("CurrentTerm"), math.MaxUint64), store.Close()); err != nil {
		t.Fatal(err)
	}
}
