package members_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"io/fs"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// restoreRefused checks that a plan is refused for this reason.
func restoreRefused(t *testing.T, c *nodetest.Cluster, at *nodetest.Member, file []byte, why string, options node.RestoreOptions) {
	t.Helper()
	options.AcceptLoss = true
	if _, err := clustertest.PlanRestore(t, c, at, file, options); err == nil || !strings.Contains(err.Error(), why) {
		t.Errorf("at %s: %v, want %q", at.Name, err, why)
	}
}

// settled gives the members time to store what they know, and ends all of them.
func settled(c *nodetest.Cluster) {
	time.Sleep(5 * time.Second)
	clustertest.LoseLogs(c)
}

// A node refuses the backup of another cluster, and one that is older than what the node
// knows about operators, members and keys.
func TestRestoreRefusesABackupThatDoesNotFit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		foreign := nodetest.Start(t, 1)
		stranger := clustertest.Backup(t, foreign)
		without := clustertest.Backup(t, c)
		late := c.Add()
		rotated := c.Members[1]
		if _, err := rotated.RotateNodeKey(t.Context()); err != nil {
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
		id := rotated.ID().String()
		settled(c)
		for _, m := range c.Members { // so that no node knows how the new key followed from the former one
			clustertest.RemoveFile(m.Config.Memory, "later")
		}
		restoreRefused(t, c, c.Members[0], stranger, "the backup belongs to cluster", node.RestoreOptions{})
		restoreRefused(t, c, late, without, "not a member in the backup", node.RestoreOptions{})
		restoreRefused(t, c, rotated, without, "this node's key was rotated", node.RestoreOptions{})
		restoreRefused(t, c, c.Members[0], without, "its old key would be valid again", node.RestoreOptions{})
		restoreRefused(t, c, c.Members[0], without, "no member is called", node.RestoreOptions{Lost: []string{"node-9"}})
		restoreRefused(t, c, c.Members[0], without, "specified twice", node.RestoreOptions{Lost: []string{id, id}})
		restoreRefused(t, c, c.Members[0], without, "--lost cannot include this node", node.RestoreOptions{Lost: []string{"node-0"}})
		plan, err := clustertest.PlanRestore(t, c, c.Members[0], without, node.RestoreOptions{AcceptLoss: true, Lost: []string{id}})
		if err != nil {
			t.Fatalf("with the rotated one lost: %v", err)
		}
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "at 127.0.0.4:7400 joined after the backup was made") {
			t.Errorf("the plan says\n%s", notes)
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
		opened, err := c.Leader().OpenGovern(t.Context(), proposal, node.CeremonyOptions{})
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
		restoreRefused(t, c, c.Members[0], before, "the backup has operator set 1, but the current set is 2", node.RestoreOptions{})
		plan, err := clustertest.PlanRestore(t, c, c.Members[1], before,
			node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)})
		if err != nil {
			t.Fatal(err)
		}
		if err := clustertest.Restore(t, c, c.Members[1], before, plan, clustertest.SignedBy(t, plan, c.Operators[1])); err == nil {
			t.Error("a former operator's signature was enough")
		}
		without := *plan
		without.Later = nil
		if err := clustertest.Restore(t, c, c.Members[1], before, &without, clustertest.SignedBy(t, plan, c.Operators...)); err == nil ||
			!strings.Contains(err.Error(), "the plan omits changes") {
			t.Errorf("with the former operators: %v", err)
		}
		c.Operators = c.Operators[:1]
		for _, m := range c.Members {
			if err := clustertest.Restore(t, c, m, before, plan, clustertest.SignedBy(t, plan, c.Operators...)); err != nil {
				t.Fatalf("%s: %v", m.Name, err)
			}
		}
		for _, m := range c.Members {
			m.Start()
		}
		clustertest.AwaitIncarnation(t, c, 2, 3)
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
		opened, err := c.Leader().OpenGovern(t.Context(), proposal, node.CeremonyOptions{})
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
		plan := clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true})
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "the current ones will be kept (set 2: ") ||
			!strings.Contains(notes, "rotated 6 times") {
			t.Errorf("the plan says\n%s", notes)
		}
		clustertest.AwaitIncarnation(t, c, 2, 3)
		if row, _ := c.Leader().View().Cluster(); row.Operators.Number != 2 || row.Policy.Copies != 2 {
			t.Errorf("the cluster is %+v", row)
		}
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		runs(t, c.Members...)
		clustertest.ReplaceDevice(t, c, c.Follower(), "k-0")

		// The same backup again: the changes are known after the restore too.
		settled(c)
		clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true})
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
		opened, err := c.Leader().OpenGovern(t.Context(), fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public()}, Approvals: 1},
			node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		file := clustertest.Backup(t, c)
		settled(c)
		c.Operators = c.Operators[:1]
		clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true})
		clustertest.AwaitIncarnation(t, c, 2, 3)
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
		settled(c)
		restoreRefused(t, c, first, file, "node-2 was removed after the backup was made", node.RestoreOptions{})
		restoreRefused(t, c, gone, file, "--back "+id.String(), node.RestoreOptions{})
		without, err := clustertest.PlanRestore(t, c, first, file, node.RestoreOptions{AcceptLoss: true, Lost: []string{"node-2"}})
		if err != nil {
			t.Fatal(err)
		}
		if err := clustertest.Restore(t, c, gone, file, without, clustertest.SignedBy(t, without, c.Operators...)); err == nil ||
			!strings.Contains(err.Error(), "declares this node lost") {
			t.Errorf("at the one that is lost: %v", err)
		}
		clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true, Back: []string{"node-2"}})
		clustertest.AwaitIncarnation(t, c, 2, 3)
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
		clustertest.RestoreAll(t, c, all[:2], file, node.RestoreOptions{AcceptLoss: true, Lost: []string{"node-2"}})
		clustertest.AwaitIncarnation(t, c, 2, 2)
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
		plan := clustertest.RestoreAll(t, c, c.Members, file, node.RestoreOptions{AcceptLoss: true})
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "epoch 2, which this node has verified, remain current") ||
			!strings.Contains(notes, "3 holders of DKEK shares (epoch 2) are left") {
			t.Errorf("the plan says\n%s", notes)
		}
		clustertest.AwaitIncarnation(t, c, 2, 3)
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

// A plan is refused if it needs shares that were erased at this node. A backup from
// before there was a DKEK is refused too.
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
		restoreRefused(t, c, c.Members[0], blank, "the backup was made before the DKEK was created", node.RestoreOptions{})
		clustertest.RemoveFile(away.Config.Memory, "proofs/2-1")
		clustertest.RemoveFile(away.Config.Memory, "proofs/1-1")
		restoreRefused(t, c, away, file, "no valid proof of them: create the plan on another node", node.RestoreOptions{})
		plan, err := clustertest.PlanRestore(t, c, c.Members[0], file, node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)})
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range c.Members { // the proof of one holder is enough
			if err := clustertest.Restore(t, c, m, file, plan, clustertest.SignedBy(t, plan, c.Operators...)); err != nil {
				t.Errorf("%s: %v", m.Name, err)
			}
		}
	})
}

// A plan is refused by a node that knows more about the shares than the node that made the plan.
func TestRestoreRefusesAPlanThatKnowsLessOfTheShares(t *testing.T) {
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
		options := node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, c.Members)}
		for _, s := range []struct{ forget, why string }{
			{"proofs/2-1", "became current after the backup was made"}, // the shares were dealt, but not seen proven
			{"shares/2-1", "shares (epoch 2) than the plan records (epoch 1)"},
		} {
			clustertest.RemoveFile(late.Config.Memory, s.forget)
			clustertest.WriteFile(late.Config.Memory, "shares/1-1", former)
			clustertest.RemoveFile(late.Config.Memory, "reported")
			plan, err := clustertest.PlanRestore(t, c, late, file, options)
			if err != nil {
				t.Fatal(err)
			}
			if err := clustertest.Restore(t, c, knows, file, plan, clustertest.SignedBy(t, plan, c.Operators...)); err == nil ||
				!strings.Contains(err.Error(), s.why) {
				t.Errorf("without %s: %v", s.forget, err)
			}
		}
	})
}

// A member that was not restored may still have its old log. It does not bring back the
// former state, but follows the others.
func TestRestoreWinsOverALogThatIsLeft(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	for _, further := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.Start(t, 3)
			clustertest.MakeKeys(t, c.Leader(), "k", 1)
			clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0")
			left := c.Leader()
			others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == left })
			file := clustertest.Backup(t, c)
			if further { // with entries that the others do not know
				virtualtime.Sleep(5 * time.Second)
				others[0].Crash()
			}
			clustertest.MakeKeys(t, c.Leader(), "after", 5)
			virtualtime.Sleep(5 * time.Second)
			left.Crash()
			for _, m := range others {
				if m.Node != nil {
					m.Crash()
				}
				clustertest.LoseLog(m.Config.Memory)
			}
			if further { // otherwise they would remember what it had
				clustertest.RemoveFile(others[1].Config.Memory, "peers")
				clustertest.RemoveFile(others[1].Config.Memory, "members")
			}
			left.Start()
			if _, err := clustertest.PlanRestore(t, c, others[0], file, node.RestoreOptions{AcceptLoss: true}); err == nil {
				t.Error("planned while a member answers")
			}
			left.Crash()
			plan, err := clustertest.PlanRestore(t, c, others[0], file, node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, others)})
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range others {
				if err := clustertest.Restore(t, c, m, file, plan, clustertest.SignedBy(t, plan, c.Operators...)); err != nil {
					t.Fatal(err)
				}
			}
			left.Start()
			virtualtime.Sleep(5 * time.Second)
			for _, m := range others {
				m.Start()
			}
			clustertest.AwaitIncarnation(t, c, 2, 3)
			clustertest.MakeKeys(t, others[0], "again", 1)
			clustertest.CheckSignAt(t, others[1], "k-0")
			for _, m := range others {
				if _, err := m.Key(t.Context(), "after-0"); !errors.Is(err, fsm.NotFound) {
					t.Errorf("the former state is back: %v", err)
				}
			}
			virtualtime.Sleep(time.Minute)
			runs(t, c.Members...)
			clustertest.CheckSignAt(t, left, "again-0")
		})
	}
}

// A dishonest leader may have made the nodes store numbers from which no log can
// continue. They stop every node, but not a restore.
func TestRestoreOverForgedNumbers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		d := startOnDisk(t)
		plan := func() *fsm.RecoverStatement {
			t.Helper()
			plan, err := clustertest.PlanRestore(t, d.Cluster, d.m, d.file, node.RestoreOptions{AcceptLoss: true})
			if err != nil {
				t.Fatal(err)
			}
			content, err := plan.Encode()
			if err != nil {
				t.Fatal(err)
			}
			_, statement, err := node.ParseRecoveryPlan(content)
			if err != nil {
				t.Fatal(err)
			}
			return statement
		}
		honest := plan()
		for _, m := range d.Members {
			forgeNumbers(t, m.Config.Dir)
		}
		if forged := plan(); forged.Incarnation != honest.Incarnation || forged.Index > honest.Index || forged.Term > honest.Term+1<<32 {
			t.Errorf("it continues from %+v", forged)
		}
		clustertest.RestoreAll(t, d.Cluster, d.Members, d.file, node.RestoreOptions{AcceptLoss: true})
		clustertest.AwaitIncarnation(t, d.Cluster, 2, 3)
		clustertest.CheckSignAt(t, d.Leader(), "k-0")
		for _, m := range d.Members {
			m.Restart()
		}
		clustertest.CheckSignAt(t, d.Leader(), "k-0")
		runs(t, d.Members...)
	})
}

// If the backup's own state refuses a restore at the very end, no file has changed.
func TestARestoreThatTheStateRefusesChangesNothing(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	c := nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()})
	file := clustertest.Backup(t, c)
	m := c.Members[0]
	c.Eventually("it has noted how far others are", func() bool {
		_, err := os.Stat(filepath.Join(m.Config.Dir, "peers"))
		return err == nil
	})
	for _, other := range c.Members {
		other.Close()
	}
	restoreRefused(t, c, m, file, "reason must be valid UTF-8 without control", node.RestoreOptions{Reason: "two\nlines"})
	plan, err := clustertest.PlanRestore(t, c, m, file, node.RestoreOptions{AcceptLoss: true, Reason: "two lines"})
	if err != nil {
		t.Fatal(err)
	}
	plan.Statement = bytes.Replace(plan.Statement, []byte("two lines"), []byte("two\nlines"), 1)
	before := folderContent(t, m.Config.Dir)
	if err := clustertest.Restore(t, c, m, file, plan, clustertest.SignedBy(t, plan, c.Operators[0])); err == nil ||
		!strings.Contains(err.Error(), "control characters") {
		t.Errorf("%v", err)
	}
	if after := folderContent(t, m.Config.Dir); !maps.Equal(before, after) {
		t.Errorf("before: %v\nafter: %v", before, after)
	}
}

// folderContent returns hashes of all files in a folder, by path.
func folderContent(t *testing.T, dir string) map[string][32]byte {
	t.Helper()
	content := map[string][32]byte{}
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(path)
		content[path] = sha256.Sum256(data)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return content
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
