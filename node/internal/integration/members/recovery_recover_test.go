package members_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// runs fails the test if a member has stopped by itself.
func runs(t *testing.T, members ...*nodetest.Member) {
	t.Helper()
	for _, m := range members {
		if err := m.Err(); err != nil {
			t.Errorf("%s: %v", m.Name, err)
		}
	}
}

// Two of three nodes are destroyed, and the last one continues. Its keys work, and status says
// that a dead device can never be replaced. Nothing changes before all conditions are met.
func TestRecoverAtTheLastNode(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		clustertest.MakeKeys(t, c.Leader(), "k", 3)
		last, gone := c.Members[2], c.Members[:2]
		clustertest.AwaitCopies(t, c, last, 3, "k-0", "k-1", "k-2")
		clustertest.Must(t, clustertest.TakeSnapshot(last.Node)) // these keys stay on disk, and the next is in the log
		clustertest.MakeKeys(t, c.Leader(), "late", 1)
		clustertest.AwaitCopies(t, c, last, 3, "late-0")
		last.Crash()
		refused := func(why string, lost ...string) {
			t.Helper()
			s := clustertest.OpenStopped(t, c, last)
			defer s.Close()
			if _, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: lost}); err == nil || !strings.Contains(err.Error(), why) {
				t.Errorf("lost %v: %v", lost, err)
			}
		}
		refused("node-0 responds at 127.0.0.1:7400, so it cannot be declared lost", "node-0", "node-1")
		gone[1].Crash()
		refused("2 of 3 voters are left, which is a quorum", "node-1")
		gone[0].Crash()
		refused("node-1 does not respond at 127.0.0.2:7400: start it", "node-0")
		refused("no member is called", "node-0", "node-7")
		refused("is this node", "node-2")

		s := clustertest.OpenStopped(t, c, last)
		plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{"node-0", "node-1"}, Reason: "burnt"})
		if err != nil {
			t.Fatal(err)
		}
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "node-0 is lost") || !strings.Contains(notes, "1 of the holders") ||
			!strings.Contains(notes, "2 are needed") {
			t.Errorf("the plan says\n%s", notes)
		}
		stranger := nodetest.NewOperator("stranger")
		good := clustertest.SignedBy(t, plan, c.Operators...)
		forged := *plan
		forged.Statement = append(slices.Clone(plan.Statement[:len(plan.Statement)-1]), plan.Statement[len(plan.Statement)-1]^1)
		for what, try := range map[string]func() error{
			"one signature of two": func() error { return s.Recover(t.Context(), plan, good[:1]) },
			"the same one twice":   func() error { return s.Recover(t.Context(), plan, []fsm.Approval{good[0], good[0]}) },
			"a stranger's signature": func() error {
				return s.Recover(t.Context(), plan, append(good[:1:1], clustertest.SignedBy(t, plan, stranger)...))
			},
			"another time": func() error { return s.Recover(t.Context(), &forged, good) },
		} {
			if err := try(); err == nil {
				t.Errorf("%s: recovered", what)
			}
		}
		if err := s.Recover(t.Context(), plan, good); err != nil {
			t.Fatal(err)
		}
		if err := s.Recover(t.Context(), plan, good); err != nil {
			t.Errorf("the same recovery again: %v", err)
		}
		s.Close()
		last.Start()
		for i := range 3 {
			clustertest.CheckSignAt(t, c.Leader(), fmt.Sprintf("k-%d", i))
		}
		clustertest.CheckSignAt(t, last, "late-0")
		clustertest.MakeKeys(t, last, "after", 1)
		clustertest.CheckSignAt(t, last, "after-0")
		view := last.View()
		row, _ := view.Cluster()
		if row.Incarnation != 2 || view.Count(fsm.TableMembers) != 1 {
			t.Errorf("incarnation %d, %d members", row.Incarnation, view.Count(fsm.TableMembers))
		}
		status := clustertest.Decode[api.Status](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(last, "/v1/status"))
		if warnings := strings.Join(status.Warnings, "\n"); !strings.Contains(warnings,
			"can no longer reconstruct the DKEK to provision a device: 1 share is left (node-2), but 2 are needed (epoch 1)") ||
			strings.Contains(warnings, "reshare is due") || status.Restore.Possible {
			t.Errorf("status warns\n%s", warnings)
		}
		runs(t, last)
		last.Restart()
		clustertest.CheckSignAt(t, c.Leader(), "after-0")
	})
}

// Three of five nodes are lost. A survivor that is behind is refused. The one with the
// newest entries continues, and both survivors are a cluster again.
func TestRecoverAtTheFurthestSurvivor(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		leader := c.Leader()
		behind := c.Follower()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == behind })
		for _, m := range others {
			c.Network.Partition(behind.Host, m.Host)
		}
		clustertest.MakeKeys(t, leader, "k", 3)
		furthest := others[0]
		if furthest == leader {
			furthest = others[1]
		}
		c.Eventually("the other survivor has everything",
			func() bool { return clustertest.LastLogIndex(furthest.Node) == clustertest.LastLogIndex(leader.Node) })
		clustertest.AwaitCopies(t, c, leader, 4, "k-0", "k-1", "k-2")
		var lost []string
		c.CrashAll(others...)
		for _, m := range others {
			if m != furthest {
				lost = append(lost, m.Name)
			}
		}
		c.Network.HealAll()
		furthest.Start()
		behind.Crash()
		s := clustertest.OpenStopped(t, c, behind)
		_, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: lost})
		if err == nil || !strings.Contains(err.Error(), furthest.Name+" has a newer Raft log") {
			t.Errorf("at the one behind: %v", err)
		}
		s.Close()
		behind.Start()
		furthest.Crash()
		clustertest.RecoverAt(t, c, furthest, lost...)
		both := []*nodetest.Member{furthest, behind}
		c.Eventually("both are in it", func() bool {
			for _, m := range both {
				row, ok := m.View().Cluster()
				if !ok || row.Incarnation != 2 || m.View().Count(fsm.TableMembers) != 2 {
					return false
				}
			}
			return true
		})
		for _, m := range both {
			for i := range 3 {
				clustertest.CheckSignAt(t, m, fmt.Sprintf("k-%d", i))
			}
		}
		clustertest.MakeKeys(t, c.Leader(), "after", 2)
		clustertest.AwaitCopies(t, c, furthest, 2, "after-0", "after-1")
		virtualtime.Sleep(time.Minute)
		runs(t, both...)
		for _, m := range both {
			m.Restart()
		}
		clustertest.CheckSignAt(t, c.Leader(), "after-1")
	})
}

// Members that come back after a recovery without them learn that. They do not continue
// as the former cluster.
func TestLostMembersThatComeBackAreRefused(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKeys(t, c.Leader(), "k", 1)
		clustertest.AwaitCopies(t, c, c.Members[0], 3, "k-0")
		c.CrashAll()
		clustertest.RecoverAt(t, c, c.Members[0], "node-1", "node-2")
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		for _, m := range c.Members[1:] {
			c.Network.Resume(m.Host)
			opened, err := node.Open(t.Context(), m.Config)
			if !errors.Is(err, node.ErrRemoved) || !strings.Contains(err.Error(), "reported by the member at 127.0.0.1:7400") {
				if err == nil {
					opened.Close(t.Context())
				}
				t.Errorf("%s: %v", m.Name, err)
			}
		}
		runs(t, c.Members[0])
	})
}

// The survivor has heard that an entry was committed, but has not received it.
func TestRecoverLosesKnownEntriesOnlyIfAccepted(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		last := c.Members[2]
		clustertest.MembersOf(last.Node).PeerIndexes.Advance(raft.ServerID(c.Members[0].ID().String()), 1000)
		last.Close()
		c.Members[0].Crash()
		c.Members[1].Crash()
		s := clustertest.OpenStopped(t, c, last)
		defer s.Close()
		const lost = "node-0 had log entry 1000"
		options := node.RecoverOptions{Lost: []string{"node-0", "node-1"}}
		_, err := s.PlanRecovery(t.Context(), options)
		if err == nil || !strings.Contains(err.Error(), lost) || !strings.Contains(err.Error(), "--accept-loss") {
			t.Errorf("without AcceptLoss: %v", err)
		}
		options.AcceptLoss = true
		plan, err := s.PlanRecovery(t.Context(), options)
		clustertest.Must(t, err)
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, lost) {
			t.Errorf("the plan does not tell its signers of the loss:\n%s", notes)
		}
	})
}

// After a crash between the last steps there is the former log or the new one, and the
// same command finishes the recovery.
func TestRecoverIsFinishedAfterACrash(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	dir := t.TempDir()
	c := nodetest.StartWith(t, 3, nodetest.Options{Dir: dir})
	clustertest.MakeKeys(t, c.Leader(), "k", 1)
	clustertest.AwaitCopies(t, c, c.Members[0], 3, "k-0")
	c.CrashAll()
	m := c.Members[0]
	folder := m.Config.Dir + "/raft"
	s := clustertest.OpenStopped(t, c, m)
	plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{"node-1", "node-2"}})
	if err != nil {
		t.Fatal(err)
	}
	approvals := clustertest.SignedBy(t, plan, c.Operators...)
	s.Close()
	again := func() {
		t.Helper()
		s := clustertest.OpenStopped(t, c, m)
		if err := errors.Join(s.Recover(t.Context(), plan, approvals), s.Close()); err != nil {
			t.Fatal(err)
		}
		for _, left := range []string{folder + ".new", folder + ".next"} {
			if _, err := os.Stat(left); err == nil {
				t.Errorf("%s is left", left)
			}
		}
	}
	// A crash while the log was built, and one when it had its name but was not in its place.
	if err := errors.Join(os.MkdirAll(folder+".new/snapshots", 0o700), os.MkdirAll(folder+".next/snapshots", 0o700)); err != nil {
		t.Fatal(err)
	}
	again()
	// A crash between the two renames that move it to its place.
	if err := os.Rename(folder, folder+".next"); err != nil {
		t.Fatal(err)
	}
	m.Start()
	clustertest.CheckSignAt(t, c.Leader(), "k-0")
	m.Close()
	if err := os.Rename(folder, folder+".next"); err != nil {
		t.Fatal(err)
	}
	again()
	m.Start()
	clustertest.CheckSignAt(t, c.Leader(), "k-0")
}

// If t holders are among the survivors, devices can still be filled. Here three of five
// voters are holders, and two of those are left.
func TestRecoverWithEnoughHolders(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.Add()
		c.Add()
		clustertest.MakeKeys(t, c.Leader(), "k", 2)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0", "k-1")
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll()
		c.Members[1].Start()
		plan := clustertest.RecoverAt(t, c, c.Members[0], "node-2", "node-3", "node-4")
		if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, "2 holders of DKEK shares (epoch 1) are left") {
			t.Errorf("the plan says\n%s", notes)
		}
		c.Leader()
		replaced := c.Members[1]
		c.Eventually("it has followed", func() bool { return replaced.View().Count(fsm.TableMembers) == 2 })
		replaced.Crash()
		replaced.NewDevice()
		replaced.Start()
		c.Eventually("the blank device is known", func() bool {
			m, ok := c.Leader().View().Member(replaced.ID())
			return ok && m.Device != nil && m.Device.KCV == [8]byte{}
		})
		opened, err := c.Leader().OpenProvision(t.Context(), node.CeremonyOptions{Node: replaced.ID()})
		if err != nil {
			t.Fatal(err)
		}
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
		for i := range 2 {
			clustertest.CheckSignAt(t, replaced, fmt.Sprintf("k-%d", i))
		}
	})
}

// A cluster with open ceremonies continues without them.
func TestRecoverVoidsWhatIsOpen(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		if _, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
		clustertest.AwaitCopies(t, c, c.Members[0], 3, "k")
		opened, err := c.Leader().OpenReshare(t.Context(), node.CeremonyOptions{})
		if err != nil {
			t.Fatal(err)
		}
		c.Eventually("all know of it", func() bool {
			_, ok := c.Members[0].View().Ceremony(opened.ID)
			return ok
		})
		c.CrashAll()
		clustertest.RecoverAt(t, c, c.Members[0], "node-1", "node-2")
		c.Leader()
		if row, ok := c.Members[0].View().Ceremony(opened.ID); !ok || row.Outcome != fsm.OutcomeVoid {
			t.Errorf("the ceremony is %+v", row)
		}
		clustertest.CheckSignAt(t, c.Members[0], "k")
	})
}

// If the log's file is missing or empty, the node reports that its log is gone and what
// to do. It makes no new file.
func TestRecoverSaysThatTheLogIsGone(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	c := nodetest.StartWith(t, 1, nodetest.Options{Dir: t.TempDir(), Blank: true})
	m := c.Members[0]
	m.Close()
	log := filepath.Join(m.Config.Dir, "raft", "log.db")
	for what, spoil := range map[string]func() error{
		"empty":   func() error { return os.WriteFile(log, nil, 0o600) },
		"missing": func() error { return os.RemoveAll(log) },
	} {
		if err := spoil(); err != nil {
			t.Fatal(err)
		}
		s := clustertest.OpenStopped(t, c, m)
		_, err := s.PlanRecovery(t.Context(), node.RecoverOptions{})
		if err == nil || !strings.Contains(err.Error(), "this node's Raft log is missing") {
			t.Errorf("%s: %v", what, err)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		if info, err := os.Stat(log); err == nil && info.Size() > 0 {
			t.Errorf("%s: it has %d bytes again", what, info.Size())
		}
	}
}

// The lost members return before the recovered node starts. It must not split the cluster, nor tell them that they were removed.
func TestARecoveredNodeDoesNotStartBesideTheFormerCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 4)
		recovered, survivor, lost := c.Members[0], c.Members[1], c.Members[2:]
		virtualtime.Sleep(5 * time.Second)
		c.CrashAll()
		survivor.Start()
		s := clustertest.OpenStopped(t, c, recovered)
		plan, err := s.PlanRecovery(t.Context(), node.RecoverOptions{Lost: []string{"node-2", "node-3"}})
		clustertest.Must(t, err)
		clustertest.Must(t, errors.Join(s.Recover(t.Context(), plan, clustertest.SignedBy(t, plan, c.Operators...)), s.Close()))
		lost[0].Start()
		startRefused(t, recovered, "declared lost is still running")
		lost[1].Start()
		createKey(t, c, "later")
		lost[0].Crash()
		lost[1].Crash()
		startRefused(t, recovered, "has newer Raft log entries")
	})
}

func startRefused(t *testing.T, m *nodetest.Member, why string) {
	t.Helper()
	opened, err := node.Open(t.Context(), m.Config)
	if err == nil {
		opened.Close(t.Context())
	}
	if !node.Final(err) || !strings.Contains(err.Error(), why) {
		t.Fatalf("want %q: %v", why, err)
	}
}

// Two plans are signed for the same node and incarnation. Only the one that was carried out can be repeated.
func TestRecoverRefusesASecondPlanForTheSameIncarnation(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.CrashAll()
		s := clustertest.OpenStopped(t, c, c.Members[0])
		defer s.Close()
		options := node.RecoverOptions{Lost: []string{"node-1", "node-2"}}
		first := must(s.PlanRecovery(t.Context(), options))
		virtualtime.Sleep(time.Second)
		second := must(s.PlanRecovery(t.Context(), options))

		clustertest.Must(t, s.Recover(t.Context(), first, clustertest.SignedBy(t, first, c.Operators...)))
		err := s.Recover(t.Context(), second, clustertest.SignedBy(t, second, c.Operators...))
		if !strings.Contains(fmt.Sprint(err), "another plan") {
			t.Errorf("the second plan: %v", err)
		}
		clustertest.Must(t, s.Recover(t.Context(), first, clustertest.SignedBy(t, first, c.Operators...)))
	})
}
