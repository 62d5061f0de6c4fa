package keys_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	remote "github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// wantNewWait checks that the plan names a key, and that its deletion can still be taken back.
func wantNewWait(t *testing.T, m *nodetest.Member, notes []string, name string) {
	t.Helper()
	if !strings.Contains(strings.Join(notes, "\n"), name+"@1") {
		t.Errorf("the plan does not name %s: %q", name, notes)
	}
	if v := clustertest.FirstVersion(m, name); v.State != fsm.Pending || time.Until(time.UnixMilli(v.DeleteAfter)) < fsm.DefaultDeleteWait-time.Hour {
		t.Fatalf("%s is %s, until %v", name, v.State, time.UnixMilli(v.DeleteAfter))
	}
	if _, err := m.Client().KeyUndelete(t.Context(), api.KeyRequest{Key: name}); err != nil {
		t.Fatal(err)
	}
}

func TestWaitsBeginAgainAtARestore(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, _ := clustertest.StartBackedUp(t)
		if err := clustertest.DeleteAfter(t.Context(), c.Leader().Node, "k-0", time.Minute); err != nil {
			t.Fatal(err)
		}
		file := clustertest.Backup(t, c)
		if _, err := c.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "k-0"}); err != nil {
			t.Fatal(err)
		}
		clustertest.LoseLogs(c)
		review := clustertest.RestoreAll(t, c, c.Members[:2], file, operator.Restore{AcceptLoss: true})
		virtualtime.Sleep(45 * time.Second)
		wantNewWait(t, c.Leader(), review, "k-0")
		clustertest.CheckSignAt(t, c.Leader(), "k-0")
	})
}

func TestWaitsBeginAgainAfterAPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "tables", hsm.AES256)
		if err := clustertest.DeleteAfter(t.Context(), f.Leader().Node, "tables", 30*time.Second); err != nil {
			t.Fatal(err)
		}
		f.RestoreHost(func() {
			if _, err := f.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "tables"}); err != nil {
				t.Fatal(err)
			}
		})
		for _, m := range f.Members {
			clustertest.ForgetPreviousState(m)
		}
		virtualtime.Sleep(15 * time.Second)
		f.Follower().Crash()
		virtualtime.Sleep(15 * time.Second)
		review := clustertest.RestoreHosted(t, f.Cluster, operator.Restore{AcceptLoss: true})
		virtualtime.Sleep(45 * time.Second)
		wantNewWait(t, f.Leader(), review, "tables")
	})
}

// The backup is from before the rules. It has one key as pending, which was taken back since.
func TestAPinnedRuleHoldsForDeletionsAfterARestore(t *testing.T) {
	testtier.Long(t)
	eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
		r.create("root", hsm.ECDSAP256)
		r.create("kept", hsm.ECDSAP256)
		client := r.Client()
		if err := clustertest.DeleteAfter(t.Context(), r.Leader().Node, "kept", time.Hour); err != nil {
			t.Fatal(err)
		}
		rollBack := backUp()
		if _, err := r.Leader().Client().KeyUndelete(t.Context(), api.KeyRequest{Key: "kept"}); err != nil {
			t.Fatal(err)
		}
		r.setRule("root")
		r.setRule("kept")
		virtualtime.Sleep(5 * time.Second)
		ctx, cancel := context.WithCancel(remote.WithApproval(t.Context(), remote.Approval{Wait: true}))
		defer cancel()
		ended, now := make(chan error, 1), int64(0)
		go func() {
			_, err := client.Do(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: "root", AfterSeconds: &now}, nil)
			ended <- err
		}()
		virtualtime.Sleep(5 * time.Second)
		rollBack()
		var err error
		r.Eventually("the rule is not missing", func() bool {
			err = clustertest.DeleteAfter(t.Context(), r.Leader().Node, "root", time.Millisecond)
			return !errors.Is(err, &api.Error{Code: api.CodeNoQuorum})
		})
		r.pending(err)
		virtualtime.Sleep(30 * time.Second)
		for name, want := range map[string]fsm.VersionState{"root": fsm.Enabled, "kept": fsm.Disabled} {
			if state := clustertest.FirstVersion(r.Leader(), name).State; state != want {
				t.Errorf("%s is %s without approvals", name, state)
			}
		}
		cancel()
		// A node refuses all requests between its host's rollback and the restore.
		if err := <-ended; !errors.Is(err, context.Canceled) && r.Leader().Embedder == nil {
			t.Errorf("the caller did not go on waiting: %v", err)
		}
	})
}

// The version may have been deleted because it had leaked.
func TestAReinstatedRuleEnablesNoDeletedVersionDuringAnUpgrade(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		older := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.UndeleteDisabledSince - 1) }
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Operators: 3, Configure: older})
		f.Create(f.Leader(), "leaked", hsm.ECDSAP256)
		clustertest.Must(t, clustertest.DeleteAfter(t.Context(), f.Leader().Node, "leaked", time.Hour))
		for _, m := range f.Members {
			m.Config.Memory.ReadUpTo(0)
			m.Restart()
		}
		virtualtime.Sleep(30 * time.Second)
		f.RestoreHost(func() { ruled{f.Cluster, t}.setRule("leaked") })
		restoreWithout(t, f, f.Members[0])
		f.Eventually("the rule is reinstated", func() bool { return f.Leader().View().Rule("leaked") != nil })
		if state := clustertest.FirstVersion(f.Leader(), "leaked").State; state != fsm.Disabled {
			t.Errorf("the deleted version is %s", state)
		}
	})
}

// The member that is asked was away when the rule was set.
func TestAMemberWithoutThePinAsksTheOthers(t *testing.T) {
	eachRollback(t, func(t *testing.T, r ruled, backUp func() func()) {
		r.create("root", hsm.ECDSAP256)
		rollBack := backUp()
		away := r.Follower()
		away.Crash()
		r.setRule("root")
		virtualtime.Sleep(5 * time.Second)
		rollBack()
		r.Eventually("the deletion waits for approvals", func() bool {
			err := clustertest.DeleteAfter(t.Context(), away.Node, "root", time.Millisecond)
			if err == nil {
				t.Fatal("the key is deleted without approvals")
			}
			return errors.Is(err, &api.Error{Code: api.CodeUnapproved})
		})
	})
}

// The new incarnation does not have the caller's ceremony.
func TestAProgramGoesOnWaitingAfterAPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Operators: 3})
		f.Create(f.Leader(), "root", hsm.ECDSAP256)
		m := f.Leader()
		r, ended := ruled{f.Cluster, t}, make(chan error, 1)
		f.RestoreHost(func() {
			r.setRule("root")
			go func() {
				ended <- clustertest.DeleteAfter(keys.WithApproval(t.Context(), keys.ApprovalOptions{Wait: time.Hour}), m.Node, "root", time.Hour)
			}()
		})
		f.NewIncarnation(t)
		virtualtime.Sleep(10 * time.Second)
		if len(ended) > 0 {
			t.Fatalf("the caller did not go on waiting: %v", <-ended)
		}
		r.approve(r.pending(clustertest.DeleteAfter(t.Context(), m.Node, "root", time.Hour)), 0, 1)
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
	})
}

// The member allows the use by the state from before, and learns of the new incarnation when it asks for approvals.
func TestAUseAsksForApprovalsRightAfterAPutBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Operators: 3})
		f.Create(f.Leader(), "root", hsm.ECDSAP256)
		r, far := ruled{f.Cluster, t}, f.Follower()
		f.RestoreHost(func() {
			for _, name := range []string{"a", "b", "c", "root"} {
				r.setRule(name)
			}
		})
		for _, m := range f.Members {
			f.Network.Delay(f.Leader().Host, m.Host, 40*time.Millisecond)
		}
		f.NewIncarnation(t)
		r.pending(signText(t.Context(), far, "root", "text"))
	})
}

// A rule that is put back voids the ceremonies about its key, even if it was removed again before the restore.
func TestARemovedRuleIsPutBackBeforeACeremonyOpens(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Operators: 3})
		f.Create(f.Leader(), "k", hsm.ECDSAP256)
		r, far := ruled{f.Cluster, t}, f.Follower()
		f.RestoreHost(func() {
			for _, name := range strings.Split("abcdefghijk", "") {
				r.setRule(name)
			}
			removal, err := clustertest.OpenKeyRule(t.Context(), r.Leader().Node, "k", 0, nil, node.CeremonyOptions{})
			clustertest.Must(t, err)
			r.approve(removal.ID, 0, 1)
			virtualtime.Sleep(5 * time.Second)
		})
		for _, m := range f.Members {
			f.Network.Delay(f.Leader().Host, m.Host, 40*time.Millisecond)
		}
		f.NewIncarnation(t)
		opened, err := clustertest.OpenKeyPolicy(t.Context(), far.Node, "k", onlyMembers(far), node.CeremonyOptions{})
		clustertest.Must(t, err)
		virtualtime.Sleep(10 * time.Second)
		r.approve(opened.ID, 0)
	})
}

// The backup is of a command version without rules. The rule applies although a member is away.
func TestARuleReturnsWithABackupOfAnOlderCommandVersion(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		older := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(5) }
		r := ruled{nodetest.StartWith(t, 3, nodetest.Options{Operators: 3, Configure: older}), t}
		r.create("root", hsm.ECDSAP256)
		file := clustertest.Backup(t, r.Cluster)
		r.CrashAll()
		for _, m := range r.Members {
			m.Config.Memory.ReadUpTo(0)
			m.Start()
		}
		r.Leader()
		virtualtime.Sleep(30 * time.Second)
		r.setRule("root")
		virtualtime.Sleep(5 * time.Second)

		clustertest.LoseLogs(r.Cluster)
		clustertest.RestoreAll(t, r.Cluster, r.Members, file, operator.Restore{AcceptLoss: true})
		r.Members[2].Crash()
		virtualtime.Sleep(30 * time.Second)
		r.pending(signText(t.Context(), r.Leader(), "root", "a"))
	})
}

// A rollbackTest calls backUp to get a function that takes the cluster back to the current state, and starts any
// stopped member.
type rollbackTest func(t *testing.T, r ruled, backUp func() (rollBack func()))

// eachRollback runs test once with a restore that puts the pinned rules into its state, and once with one on a host's
// log that misses them, so that a node must reinstate them.
func eachRollback(t *testing.T, test rollbackTest) {
	t.Parallel()
	t.Run("restore", func(t *testing.T) {
		clustertest.NeedsOwnRaft(t)
		synctest.Test(t, func(t *testing.T) {
			c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 4})
			test(t, ruled{c, t}, func() func() {
				file := clustertest.Backup(t, c)
				return func() {
					clustertest.LoseLogs(c)
					clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
				}
			})
		})
	})
	t.Run("host", func(t *testing.T) { withHostedRestore(t, test) })
}

func withHostedRestore(t *testing.T, test rollbackTest) {
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Operators: 4, Hosted: true})
		test(t, ruled{f.Cluster, t}, func() func() {
			restoreHost := f.BackUpHost()
			return func() {
				witness := f.Leader()
				restoreHost()
				for _, m := range f.Members {
					if m.Node == nil {
						m.Start()
					}
				}
				virtualtime.Sleep(15 * time.Second)
				restoreWithout(t, f, witness)
			}
		})
	})
}

// restoreWithout restores the cluster to the state in the host's log. Only witness knows of any later change, and it is
// down meanwhile.
func restoreWithout(t *testing.T, f *clustertest.Fixture, witness *nodetest.Member) {
	witness.Crash()
	for _, m := range clustertest.Others(f.Cluster, witness) {
		clustertest.ForgetPreviousState(m, clustertest.FileNames(m.Config.Memory, "rules")...)
	}
	virtualtime.Sleep(15 * time.Second)
	clustertest.RestoreHosted(t, f.Cluster, operator.Restore{AcceptLoss: true})
	witness.Start()
	f.Eventually("the witness has the restored state", func() bool {
		return witness.View().Incarnation() == f.Leader().View().Incarnation()
	})
}
