package members_test

import (
	"crypto"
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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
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
		restoreRefused(t, c, all, file, "has a leader", operator.Restore{})
		clustertest.LoseLogs(c)
		if _, err := clustertest.PlanRestore(t, c, all, file, operator.Restore{}); !strings.Contains(fmt.Sprint(err), "would lose changes") {
			t.Errorf("stale: %v", err)
		}
		restoreRefused(t, c, all, file, "control characters", operator.Restore{Reason: "two\nlines"})
		review := clustertest.RestoreAll(t, c, all, file, operator.Restore{AcceptLoss: true, Reason: "all disks"})
		wantNote(t, review, "log entries after the newest evidence")
		clustertest.CheckSignAt(t, c.Leader(), "k-1")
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
		clustertest.RestoreAll(t, c, all, file, operator.Restore{AcceptLoss: true})
		clustertest.CheckSignAt(t, c.Leader(), "again-0")
		runs(t, all...)
	})
}

// A member that joined after the backup and takes no part in the restore joins again with an empty data folder.
func TestAMemberThatJoinedAfterTheBackupJoinsAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		late := c.Add()
		clustertest.LoseLogs(c)
		clustertest.RestoreAll(t, c, c.Members[:3], file, operator.Restore{AcceptLoss: true})
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
		clustertest.WipeMember(late)
		clustertest.JoinAgain(t, c, late)
		clustertest.ReplaceDevice(t, c, late, "k-0")
	})
}

// One member has switched, and the majority has not. It must not replace their logs, whether they have a leader or not.
func TestARestoredMinorityDoesNotWin(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		restored, others, base := f.a, f.Members[1:], f.a.View()
		f.hold(restored)
		clustertest.MakeKeys(f.t, f.Leader(), "after", 1)
		f.isolate(f.b)
		r := f.planRestore(base, f.Members...)
		f.CrashAll(others...)
		f.Network.HealAll()
		clustertest.Must(f.t, r.stage(restored))
		clustertest.Must(f.t, r.switchAt(restored))

		others[0].Start()
		virtualtime.Sleep(10 * time.Second)
		if _, err := restored.Client().KeyLabels(f.t.Context(), api.KeyLabelsRequest{Key: "k-0"}); !errors.Is(err, node.ErrNoLeader) ||
			!strings.Contains(err.Error(), "restore") {
			f.t.Fatalf("a change with one restored member and one other: %v", err)
		}
		use := keys.Operation{Key: "k-0", Verb: fsm.Sign, Input: clustertest.Digest[:], Hash: crypto.SHA256}
		if _, err := clustertest.Use(f.t.Context(), restored.Node, use); !errors.Is(err, node.ErrNoLeader) {
			f.t.Errorf("a use with the rights of the backup: %v", err)
		}
		runs(f.t, restored, others[0])

		others[1].Start()
		virtualtime.Sleep(10 * time.Second)
		if err := restored.Err(); !errors.Is(err, node.ErrRestoreAbandoned) || !node.Final(err) {
			f.t.Errorf("the restored member goes on beside the former cluster: %v", err)
		}
		clustertest.MakeKeys(f.t, others[0], "again", 1)
		clustertest.CheckSignAt(f.t, others[1], "after-0")
	})
}

// A backup has the devices of its time. The member that switches first cannot report its own until the others have.
func TestADeviceIsReportedOnceARestoreHasALeader(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		base := f.a.View()
		f.CrashAll()
		f.a.NewDevice()
		for _, m := range f.Members {
			clustertest.Must(f.t, node.Hold(m.Config))
			m.Start()
		}
		r := f.planRestore(base, f.Members...)
		r.stageAll()
		clustertest.Must(f.t, r.switchAt(f.a))
		clustertest.Must(f.t, r.switchAt(f.b))
		if row, _ := f.a.View().Member(f.a.ID()); row.Device.KCV != [8]byte{} {
			f.t.Error("the blank device still counts as provisioned")
		}
	})
}

// A lost member returns before a restored one starts. It may be part of a majority of the former cluster.
func TestARestoredNodeDoesNotStartBesideALostOne(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		last, lost := f.newBlank(), f.c
		lost.Crash()
		f.hold(f.b)
		virtualtime.Sleep(15 * time.Second)
		r := f.planRestore(f.a.View(), f.a, f.b, last)
		r.stageAll()
		clustertest.Must(f.t, r.switchAt(last))
		last.Close()
		f.Network.Partition(lost.Host, f.a.Host) // or they would elect a leader
		f.Network.Partition(lost.Host, f.b.Host)
		lost.Start()
		startRefused(f.t, last, "declared lost is still running")

		// Once the restore has taken effect, a lost node keeps no member from starting.
		lost.Crash()
		clustertest.Must(f.t, r.switchAt(f.a))
		clustertest.Must(f.t, r.switchAt(f.b))
		clustertest.MakeKeys(f.t, f.Leader(), "later", 1)
		lost.Start()
		last.Start()
		clustertest.CheckSignAt(f.t, last, "later-0")
	})
}

// A member that has joined after the base is remembered until a restore has taken effect.
func TestARestoredNodeRemembersALaterMember(t *testing.T) {
	t.Parallel()
	runSwitchTest(t, nodetest.Options{}, func(f *switchFixture) {
		base, later := f.a.View(), f.Add()
		virtualtime.Sleep(5 * time.Second)
		later.Crash()
		for _, m := range f.Members[:3] {
			f.hold(m)
		}
		for range 2 { // the second restore finds only the members of the first
			r := f.planRestore(base, f.Members[:3]...)
			clustertest.Must(f.t, r.stage(f.a))
			clustertest.Must(f.t, r.switchAt(f.a))
			base = r.state
		}
		f.a.Close()
		later.Start()
		startRefused(f.t, f.a, "declared lost is still running")
	})
}
