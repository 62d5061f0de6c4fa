package members_test

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func createKey(t *testing.T, c *nodetest.Cluster, name string) {
	t.Helper()
	_, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.AES256})
	clustertest.Must(t, err)
}

// startHosts starts a cluster on a host's log, with the key "kept". goOn puts the host back to that
// moment, and begins a new incarnation.
func startHosts(t *testing.T) (c *nodetest.Cluster, goOn func()) {
	c = nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
	createKey(t, c, "kept")
	restore := backUpHost(t, c)
	return c, func() { rollBackAndRestore(t, c, restore) }
}

func backUpHost(t *testing.T, c *nodetest.Cluster) (restore func()) {
	snapshot := c.Leader().Embedder.Raft.Snapshot()
	clustertest.Must(t, snapshot.Error())
	meta, content, err := snapshot.Open()
	clustertest.Must(t, err)
	backup, err := io.ReadAll(content)
	clustertest.Must(t, err)
	return func() {
		clustertest.Must(t, c.Leader().Embedder.Raft.Restore(meta, bytes.NewReader(backup), time.Minute))
		virtualtime.Sleep(5 * time.Second)
	}
}

// rollBackAndRestore rolls the host back, and restores the cluster.
func rollBackAndRestore(t *testing.T, c *nodetest.Cluster, rollBack func()) {
	t.Helper()
	rollBack()
	isDown := func(m *nodetest.Member) bool { return m.Node == nil }
	clustertest.RestoreHosted(t, c, operator.Restore{AcceptLoss: slices.ContainsFunc(c.Members, isDown)})
}

// Each time begins an incarnation above the one before, and not above that of the backup.
func TestAHostGoesOnTwiceFromOneBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, goOn := startHosts(t)
		for _, name := range []string{"first", "second"} {
			createKey(t, c, name)
			goOn()
		}
		createKey(t, c, "third")
	})
}

func TestABackupFitsRightAfterTheOperatorsChanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()})
		m := c.Leader()
		remote := clustertest.Dial(c, c.Operators[0], m)
		defer remote.Close()
		var file []byte
		_, err := remote.Do(t.Context(), api.ClusterBackup, nil, &file)
		clustertest.Must(t, err)
		var opened api.Ceremony
		_, err = remote.Do(t.Context(), api.OperatorGovern, api.GovernRequest{Number: 1, Policy: &api.Policy{Copies: 2, DeleteAfterSeconds: 60}}, &opened)
		clustertest.Must(t, err)
		c.Approve(m.Ceremonies()[0].ID, 1)
		virtualtime.Sleep(10 * time.Millisecond)
		c.CrashAll()
		for _, m := range c.Members {
			clustertest.Must(t, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
			clustertest.Must(t, os.RemoveAll(filepath.Join(m.Config.Dir, "backups")))
			if _, err := clustertest.PlanRestore(t, c, []*nodetest.Member{m}, file, operator.Restore{AcceptLoss: true}); err != nil {
				t.Errorf("%s: %v", m.Name, err)
			}
			m.Close()
		}
	})
}

func TestAFollowerAcceptsChangesAsSoonAsAHostHasGoneOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, goOn := startHosts(t)
		far := c.Follower()
		c.Network.Delay(c.Leader().Host, far.Host, 40*time.Millisecond)
		createKey(t, c, "lost")
		goOn()
		clustertest.Must(t, clustertest.ErrOf(far.Client().KeyLabels(t.Context(), api.KeyLabelsRequest{Key: "kept", Labels: map[string]string{"a": "b"}})))
		goOn()
		_, err := far.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.AES256})
		clustertest.Must(t, err)
	})
}

// The member has the state of the incarnation before when it begins to make the key.
func TestANewKeyAtAMemberThatMissedTheNewIncarnation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, goOn := startHosts(t)
		createKey(t, c, "lost")
		away := c.Follower()
		create := func(name string) error {
			_, err := away.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.AES256, RequestID: fsm.RequestID{name[0]}})
			return err
		}
		clustertest.Must(t, away.Embedder.Raft.Snapshot().Error())
		away.Crash()
		goOn()
		away.Start()
		clustertest.Must(t, create("after-a-start"))

		var once sync.Once
		away.Device.Hook(func(call hsmtest.Call) {
			if call.Op == hsmtest.OpGenerate {
				once.Do(goOn)
			}
		}, nil)
		if err := create("meanwhile"); !errors.Is(clustertest.APIOf(away.Node).ToAPIError(err), &api.Error{Code: api.CodeNoQuorum}) {
			t.Fatalf("a key for the incarnation before: %v", err)
		}
		clustertest.Must(t, create("meanwhile"))
	})
}

func TestAHostsPlanCountsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		virtualtime.Sleep(time.Minute)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		restore()
		r, err := clustertest.PlanHostedRestore(t, c, operator.Restore{})
		clustertest.Must(t, err)
		clustertest.Must(t, r.Switch())
		createKey(t, c, "later")
		restore()
		_ = r.Switch() // it may report that the nodes have already switched
		if _, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.AES256}); err == nil {
			t.Error("an incarnation has begun twice")
		}
		clustertest.RestoreHosted(t, c, operator.Restore{})
		must(c.Leader().Key(t.Context(), "later"))
	})
}

func TestAHostKeepsAClientRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		addTokens(c, "gone")
		with := backUpHost(t, c)
		removeClients(c, "gone")
		for _, restore := range []func(){with, backUpHost(t, c), with} {
			rollBackAndRestore(t, c, restore)
			virtualtime.Sleep(time.Minute)
			if c.Leader().View().Count(fsm.TableClients) > 0 {
				t.Fatal("the removed client is back")
			}
		}
	})
}

func TestAHostKeepsAMemberRemoved(t *testing.T) {
	testtier.Long(t)
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore, stolen := backUpHost(t, c), c.Follower()
		id, added := stolen.ID(), c.Add()
		stolen.Crash()
		clustertest.Must(t, c.Leader().Embedder.Raft.RemoveServer(raft.ServerID(stolen.Name), 0, 0).Error())
		virtualtime.Sleep(time.Minute)
		clustertest.Call(c, c.Leader(), api.MemberRemove, api.MemberRemoveRequest{Node: stolen.Name}, nil)
		clustertest.Reshare(t, c, node.CeremonyOptions{})
		for _, restore := range []func(){restore, restore, backUpHost(t, c)} {
			rollBackAndRestore(t, c, restore)
			view := c.Leader().View()
			if _, ok := view.Member(id); ok {
				t.Fatal("the removed node is a member again")
			}
			sharing, _ := view.ProvenSharing()
			if _, ok := view.Member(added.ID()); !ok || sharing.Plan.HolderIndex(added.ID()) < 0 {
				t.Fatal("the node that joined after the backup has lost its membership or its share")
			}
			virtualtime.Sleep(time.Minute)
		}
	})
}

func TestAHostsBackupFromBeforeAChangeOfPolicy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		m, restore := c.Leader(), backUpHost(t, c)
		clustertest.Call(c, m, api.OperatorGovern, api.GovernRequest{Number: 1, Policy: &api.Policy{Copies: 2, DeleteAfterSeconds: 60}}, nil)
		c.Approve(m.Ceremonies()[0].ID, 1)
		virtualtime.Sleep(time.Second)
		rollBackAndRestore(t, c, restore)
		if cluster, _ := m.View().Cluster(); cluster.Operators.Number != 2 {
			t.Errorf("the cluster has returned to operator set %d", cluster.Operators.Number)
		}
		createKey(t, c, "after")
	})
}

// The restore of the host has put a member back on a build that would skip the cluster's restore.
func TestAHostedRestoreIsRefusedIfAMemberWasDowngraded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		restore := backUpHost(t, c)
		createKey(t, c, "lost")
		restore()
		downgraded := c.Follower()
		clustertest.LocalOf(downgraded.Node).SetMaxVersionForTest(fsm.MinLiveVersion)
		r, err := clustertest.PlanHostedRestore(t, c, operator.Restore{})
		if err == nil {
			err = r.Switch()
		}
		if err == nil || !strings.Contains(err.Error(), downgraded.Name) {
			t.Fatalf("want a refusal that names %s, got %v", downgraded.Name, err)
		}
		clustertest.LocalOf(downgraded.Node).SetMaxVersionForTest(fsm.CommandVersion)
		clustertest.RestoreHosted(t, c, operator.Restore{})
	})
}

// Each restore offsets the indexes. A member that starts before it has applied one must not seem to have lost entries.
func TestAMemberRestartsAfterAHostedRestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, _ := startHosts(t)
		rollBack := backUpHost(t, c)
		restartFollower := func() {
			virtualtime.Sleep(time.Minute) // until the others have recorded its index
			m := c.Follower()
			m.Restart()
			virtualtime.Sleep(time.Minute)
			clustertest.Must(t, m.Err())
		}
		for _, name := range []string{"first", "second"} {
			createKey(t, c, name)
			rollBack()
			restartFollower()
			clustertest.RestoreHosted(t, c, operator.Restore{})
			restartFollower()
		}
	})
}
