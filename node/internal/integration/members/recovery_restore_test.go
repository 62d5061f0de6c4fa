package members_test

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// All logs are lost. Members that have t shares continue from the backup. The keys in it
// come back, even in a blank device. Later keys are lost, and their objects are kept
// aside. An invalid restore is refused and changes nothing.
func TestRestoreIntoAnEmptyCluster(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		clustertest.MakeKeys(t, c.Leader(), "k", 3)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "k-0", "k-1", "k-2")
		token := c.Token()
		file := clustertest.Backup(t, c)
		clustertest.MakeKeys(t, c.Leader(), "after", 2)
		clustertest.AwaitCopies(t, c, c.Leader(), 3, "after-0", "after-1")
		virtualtime.Sleep(5 * time.Second) // the members store what the others have
		all := c.Members
		all[0].Crash()
		if _, err := clustertest.PlanRestore(t, c, all[0], file, node.RestoreOptions{AcceptLoss: true}); err == nil ||
			!strings.Contains(err.Error(), "the cluster needs no restore") {
			t.Errorf("while it lives: %v", err)
		}
		clustertest.LoseLogs(c)
		cut, cancel := context.WithCancel(t.Context())
		cancel()
		s := clustertest.OpenStopped(t, c, all[0])
		if _, err := s.PlanRestore(cut, clustertest.ReadBackup(t, file), node.RestoreOptions{AcceptLoss: true}); !errors.Is(err, context.Canceled) {
			t.Errorf("with nobody asked: %v", err)
		}
		s.Close()
		if _, err := clustertest.PlanRestore(t, c, all[0], file, node.RestoreOptions{}); err == nil ||
			!strings.Contains(err.Error(), "the backup is older than the cluster's last known state") {
			t.Errorf("stale: %v", err)
		}
		plan, err := clustertest.PlanRestore(t, c, all[0], file,
			node.RestoreOptions{AcceptLoss: true, Known: clustertest.MaxKnownIndex(t, c, all), Reason: "all disks"})
		if err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{"log entries will be lost", "node-1 remains a member, at 127.0.0.2:7400", "2 of 3 voters must be running",
			"3 holders of DKEK shares (epoch 1) are left"} {
			if notes := strings.Join(plan.Notes, "\n"); !strings.Contains(notes, want) {
				t.Errorf("the plan does not say %q:\n%s", want, notes)
			}
		}
		good := clustertest.SignedBy(t, plan, c.Operators...)
		other := clustertest.ReadBackup(t, file)
		other.Hash[0] ^= 1
		for what, try := range map[string]func(s *node.Stopped) error{
			"one signature of two": func(s *node.Stopped) error {
				return s.Restore(t.Context(), plan, good[:1], clustertest.ReadBackup(t, file))
			},
			"a stranger's signature": func(s *node.Stopped) error {
				return s.Restore(t.Context(), plan, append(good[:1:1], clustertest.SignedBy(t, plan, nodetest.NewOperator("stranger"))...),
					clustertest.ReadBackup(t, file))
			},
			"another backup": func(s *node.Stopped) error { return s.Restore(t.Context(), plan, good, other) },
			"as a recovery":  func(s *node.Stopped) error { return s.Recover(t.Context(), plan, good) },
			"without its statement": func(s *node.Stopped) error {
				return s.Restore(t.Context(), &node.RecoveryPlan{}, good, clustertest.ReadBackup(t, file))
			},
		} {
			s := clustertest.OpenStopped(t, c, all[0])
			if err := try(s); err == nil {
				t.Errorf("%s: restored", what)
			}
			s.Close()
		}
		restored := func() {
			t.Helper()
			for _, m := range all {
				if err := clustertest.Restore(t, c, m, file, plan, good); err != nil {
					t.Fatalf("%s: %v", m.Name, err)
				}
			}
		}
		restored()
		restored() // a repetition is not an error
		for _, m := range all {
			m.Start()
		}
		clustertest.CheckSignAt(t, c.Leader(), "k-1")
		clustertest.AwaitIncarnation(t, c, 2, 3)
		for _, m := range all {
			c.Eventually("the later keys are kept aside", func() bool { return len(clustertest.ObjectSummary(m.Node).Quarantined) >= 2 })
			for i := range 3 {
				clustertest.CheckSignAt(t, m, fmt.Sprintf("k-%d", i))
			}
			if _, err := m.Key(t.Context(), "after-0"); !errors.Is(err, fsm.NotFound) {
				t.Errorf("a key that was made after the backup: %v", err)
			}
		}
		late := c.NewMember()
		late.Start()
		if err := late.Join(t.Context(), token); !errors.Is(err, fsm.NotFound) {
			t.Errorf("a token from before the restore: %v", err)
		}
		late.Close()
		c.Members = all
		clustertest.MakeKeys(t, c.Leader(), "again", 1)
		clustertest.ReplaceDevice(t, c, c.Follower(), "k-0", "k-1", "k-2", "again-0")
		status := clustertest.Decode[api.Status](t, clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(c.Leader(), "/v1/status"))
		if !status.Restore.Possible || status.CanLose.Nodes != 1 {
			t.Errorf("status says %+v, %+v\n%s", status.Restore, status.CanLose, strings.Join(status.Warnings, "\n"))
		}
		runs(t, all...)
		for _, m := range all {
			m.Restart()
		}
		clustertest.CheckSignAt(t, c.Leader(), "again-0")

		// The same again, from a backup of the new incarnation.
		file = clustertest.Backup(t, c)
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, all, file, node.RestoreOptions{AcceptLoss: true})
		clustertest.AwaitIncarnation(t, c, 3, 3)
		clustertest.CheckSignAt(t, c.Leader(), "again-0")
		runs(t, all...)
	})
}

// A member that knows of more entries than a plan gives up refuses the plan, and names the last
// of them. The next plan works even at a member where the first restore was begun already.
func TestRestorePlannedAgainAfterARefusal(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		lags := c.Follower()
		lags.Crash()
		clustertest.MakeKeys(t, c.Leader(), "after", 2)
		virtualtime.Sleep(5 * time.Second)
		clustertest.LoseLogs(c)
		plan, err := clustertest.PlanRestore(t, c, lags, file, node.RestoreOptions{AcceptLoss: true})
		if err != nil {
			t.Fatal(err)
		}
		approvals := clustertest.SignedBy(t, plan, c.Operators...)
		if err := clustertest.Restore(t, c, lags, file, plan, approvals); err != nil {
			t.Fatal(err)
		}
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == lags })
		for _, m := range others {
			if err := clustertest.Restore(t, c, m, file, plan, approvals); err == nil || !strings.Contains(err.Error(), "create a new plan with --known") {
				t.Errorf("%s: %v", m.Name, err)
			}
		}
		clustertest.RestoreAll(t, c, append([]*nodetest.Member{lags}, others...), file, node.RestoreOptions{AcceptLoss: true})
		clustertest.AwaitIncarnation(t, c, 3, 3)
		clustertest.CheckSignAt(t, lags, "k-0")
		runs(t, c.Members...)
	})
}

// A member that joined after the backup is none after the restore. It joins again with an empty data folder.
func TestAMemberThatJoinedAfterTheBackupJoinsAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		late := c.Add()
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members[:3], file, node.RestoreOptions{AcceptLoss: true})
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		clustertest.WipeMember(late)
		clustertest.JoinAgain(t, c, late)
		clustertest.ReplaceDevice(t, c, late, "k-0")
	})
}

// One member has carried out a plan that the majority has not. It must not replace their logs, whether they have a leader or not.
func TestARestoredMinorityDoesNotWin(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		restored := c.Follower()
		others := slices.DeleteFunc(slices.Clone(c.Members), func(m *nodetest.Member) bool { return m == restored })
		restored.Crash()
		clustertest.MakeKeys(t, c.Leader(), "after", 1)
		c.CrashAll()
		clustertest.RestoreAll(t, c, []*nodetest.Member{restored}, file, node.RestoreOptions{AcceptLoss: true})

		others[0].Start()
		virtualtime.Sleep(10 * time.Second)
		if err := restored.LabelKey(t.Context(), "k-0", nil); !errors.Is(err, node.ErrNoLeader) || !strings.Contains(err.Error(), "restore") {
			t.Fatalf("a change with one restored member and one other: %v", err)
		}
		use := node.KeyUse{Key: "k-0", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
		if _, err := restored.UseKey(t.Context(), restored.Self(), use); !errors.Is(err, node.ErrNoLeader) {
			t.Errorf("a use with the rights of the backup: %v", err)
		}
		runs(t, restored, others[0])

		others[1].Start()
		virtualtime.Sleep(10 * time.Second)
		if err := restored.Err(); !errors.Is(err, node.ErrRestoreAbandoned) || !node.Final(err) {
			t.Errorf("the restored member goes on beside the former cluster: %v", err)
		}
		clustertest.MakeKeys(t, others[0], "again", 1)
		clustertest.CheckSignAt(t, others[1], "after-0")
	})
}

// A backup has the devices of its time. The member that starts first cannot report its own until the others run.
func TestADeviceIsReportedOnceARestoreHasALeader(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		virtualtime.Sleep(5 * time.Second) // until all members know of the same entries
		clustertest.LoseLogs(c)
		first := c.Members[0]
		first.NewDevice()
		plan := clustertest.RestoreAll(t, c, c.Members[:1], file, node.RestoreOptions{AcceptLoss: true})
		clustertest.Must(t, clustertest.Restore(t, c, c.Members[1], file, plan, clustertest.SignedBy(t, plan, c.Operators...)))
		virtualtime.Sleep(10 * time.Second)
		c.Members[1].Start()
		c.Leader()
		virtualtime.Sleep(2 * time.Second)
		if row, _ := first.View().Member(first.ID()); row.Device.KCV != [8]byte{} {
			t.Error("the blank device still counts as provisioned")
		}
	})
}

// A member that a plan names as lost returns before the restored ones start. It may be part of a majority of the former cluster.
func TestARestoredNodeDoesNotStartBesideALostOne(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		file := clustertest.Backup(t, c)
		settled(c)
		kept, lost := c.Members[:3], c.Members[3:]
		options := node.RestoreOptions{AcceptLoss: true, Lost: []string{"node-3", "node-4"}, Known: clustertest.MaxKnownIndex(t, c, kept)}
		plan, err := clustertest.PlanRestore(t, c, kept[0], file, options)
		clustertest.Must(t, err)
		for _, m := range kept {
			clustertest.Must(t, clustertest.Restore(t, c, m, file, plan, clustertest.SignedBy(t, plan, c.Operators...)))
		}
		lost[0].Start()
		startRefused(t, kept[0], "declared lost is still running")

		// Once the restore has taken effect, a lost node keeps no member from starting.
		lost[0].Crash()
		kept[0].Start()
		kept[1].Start()
		clustertest.MakeKeys(t, c.Leader(), "later", 1)
		c.Network.Partition(lost[0].Host, kept[0].Host) // or it would learn that it is lost
		c.Network.Partition(lost[0].Host, kept[1].Host)
		lost[0].Start()
		kept[2].Start()
		clustertest.CheckSignAt(t, kept[2], "later-0")
	})
}

// A member that has joined after the backup is remembered until the first start, whatever happens to the list of members.
func TestARestoredNodeRemembersALaterMember(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		file := clustertest.Backup(t, c)
		restored, later := c.Members[0], c.Add()
		settled(c)
		s := clustertest.OpenStopped(t, c, restored)
		former := *clustertest.StoppedOf(s).Members.Directory.StartupList.Load()
		clustertest.Must(t, s.Close())
		for range 2 { // the second plan finds only the members of the first
			plan, err := clustertest.PlanRestore(t, c, restored, file, node.RestoreOptions{AcceptLoss: true})
			clustertest.Must(t, err)
			clustertest.Must(t, clustertest.Restore(t, c, restored, file, plan, clustertest.SignedBy(t, plan, c.Operators...)))
		}
		later.Start()
		startRefused(t, restored, "declared lost is still running")

		s = clustertest.OpenStopped(t, c, restored) // as after a crash before the new list was written
		clustertest.Must(t, errors.Join(clustertest.StoppedOf(s).Members.Directory.SaveMemberList(former), s.Close()))
		startRefused(t, restored, "declared lost is still running")
	})
}
