package node_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// withRollback runs test after the host has lost the key "since", the disabling of "disabled", and what since changes.
func withRollback(t *testing.T, since, test func(*testing.T, *clustertest.Fixture)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		f.Create(f.Leader(), "before", hsm.Ed25519)
		f.Create(f.Leader(), "disabled", hsm.Ed25519)
		f.RestoreHost(func() {
			if since != nil {
				since(t, f)
			}
			f.Create(f.Leader(), "since", hsm.Ed25519)
			clustertest.Must(t, clustertest.ErrOf(f.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "disabled"})))
		})
		test(t, f)
	})
}

// checkRollbackUndone checks that each member accepts changes, and has lost neither a key nor a restriction.
func checkRollbackUndone(t *testing.T, f *clustertest.Fixture, prefix string) {
	t.Helper()
	for _, m := range f.Members {
		f.Eventually(m.Name+" has caught up", func() bool {
			_, err := clustertest.LocalOf(m.Node).LatestView(t.Context())
			return err == nil
		})
		f.Create(m, prefix+m.Name, hsm.Ed25519)
		f.CheckSign(m, "before")
		f.CheckSign(m, "since")
		key, _ := m.View().Key("disabled")
		if version, _ := m.View().Version(key.ID, 1); version.State.String() != "disabled" {
			t.Errorf("%s: the disabled key is %v", m.Name, version.State)
		}
		if aside := clustertest.ObjectSummary(m.Node).Quarantined; len(aside) > 0 {
			t.Errorf("%s has quarantined %v", m.Name, aside)
		}
	}
}

func TestARestoreUndoesAHostsRollback(t *testing.T) {
	withRollback(t, nil, func(t *testing.T, f *clustertest.Fixture) {
		f.Members[1].Restart()
		virtualtime.Sleep(10 * time.Second)
		r, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{})
		clustertest.Must(t, err)
		clustertest.Must(t, r.Finish())
		checkRollbackUndone(t, f, "first-")

		// One member replays the restore, and another starts from a later snapshot.
		clustertest.Must(t, f.Members[1].Embedder.Raft.Snapshot().Error())
		f.Members[0].Restart()
		f.Members[1].Restart()
		checkRollbackUndone(t, f, "restarted-")

		f.RestoreHost(func() { f.Create(f.Leader(), "again", hsm.Ed25519) })
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{})
		checkRollbackUndone(t, f, "second-")
		f.CheckSign(f.Leader(), "again")
	})
}

func TestAWorkingHostedClusterRefusesARestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		_, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{})
		if err == nil || !strings.Contains(err.Error(), "no member has detected a rollback") {
			t.Errorf("got %v", err)
		}
	})
}

func TestAMemberThatIsDownFollowsAHostedRestore(t *testing.T) {
	withRollback(t, nil, func(t *testing.T, f *clustertest.Fixture) {
		down := f.Follower()
		down.Crash()
		_, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{})
		if !strings.Contains(fmt.Sprint(err), down.Name+" does not respond, and may have applied changes") {
			t.Errorf("without AcceptLoss: %v", err)
		}
		r, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{AcceptLoss: true})
		clustertest.Must(t, err)
		if !slices.ContainsFunc(r.Review(), func(line string) bool { return strings.Contains(line, "it stays a member") }) {
			t.Errorf("the review does not name %s: %q", down.Name, r.Review())
		}
		clustertest.Must(t, r.Finish())
		down.Start()
		checkRollbackUndone(t, f, "new-")
	})
}

// A leader that was down from the backup until the rollback detects nothing, and accepts changes.
func TestAHostedRestoreMergesWhatAnUnawareLeaderHasAdded(t *testing.T) {
	var unaware *nodetest.Member
	crash := func(_ *testing.T, f *clustertest.Fixture) { unaware = f.Follower(); unaware.Crash() }
	withRollback(t, crash, func(t *testing.T, f *clustertest.Fixture) {
		unaware.Start()
		f.Eventually("it leads", func() bool {
			server := clustertest.ServerOf(unaware)
			f.Leader().Embedder.LeadershipTransferToServer(server.ID, server.Address).Error()
			return unaware.Embedder.State() == raft.Leader
		})
		for i := range 3 {
			f.Create(unaware, fmt.Sprint("diverged-", i), hsm.Ed25519)
		}
		aware := f.Follower()
		for _, m := range f.Members {
			if m != unaware {
				m.Close() // overwrites its copy of the state
				m.Start()
				virtualtime.Sleep(10 * time.Second)
			}
		}
		if _, err := aware.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "before"}); !errors.As(err, new(*node.HostRestoredError)) {
			t.Fatalf("%s has forgotten the rollback: %v", aware.Name, err)
		}
		if _, err := clustertest.PlanHostedRestore(t, f.Cluster, operator.Restore{}); err == nil {
			t.Fatal("the diverged histories were merged without a choice of the base")
		}
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{Base: aware.Name})
		checkRollbackUndone(t, f, "new-")
		f.CheckSign(aware, "diverged-2")
	})
}

func TestAMemberThatWasRemovedAfterAHostsBackupStaysRemoved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 4, nodetest.Options{Hosted: true})
		leader, removed := f.Leader(), f.Follower()
		id := removed.ID()
		f.RestoreHost(func() {
			clustertest.Must(t, leader.Embedder.RemoveServer(clustertest.ServerOf(removed).ID, 0, 0).Error())
			removed.Crash()
			virtualtime.Sleep(time.Minute)
			request := api.MemberRemoveRequest{Node: removed.Name, AcceptLoss: true}
			clustertest.Call(f.Cluster, leader, api.MemberRemove, request, nil)
		})
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{})
		if _, isRemoved := leader.View().Removed(id); !isRemoved || leader.View().Count(fsm.TableMembers) != 3 {
			t.Errorf("%s has returned", removed.Name)
		}
	})
}
