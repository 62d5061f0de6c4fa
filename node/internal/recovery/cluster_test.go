package recovery_test

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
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
	snapshot := c.Leader().Embedder.Raft.Snapshot()
	clustertest.Must(t, snapshot.Error())
	meta, content, err := snapshot.Open()
	clustertest.Must(t, err)
	backup, err := io.ReadAll(content)
	clustertest.Must(t, err)
	return c, func() {
		clustertest.Must(t, c.Leader().Embedder.Raft.Restore(meta, bytes.NewReader(backup), time.Minute))
		time.Sleep(5 * time.Second)
		plan, err := c.Leader().PlanNewIncarnation(t.Context(), "")
		clustertest.Must(t, err)
		signature, err := fsm.SignMessage(c.Operators[0].Key, fsm.DomainRecover, plan.Statement)
		clustertest.Must(t, err)
		clustertest.Must(t, c.Leader().BeginIncarnation(t.Context(), plan,
			[]fsm.Approval{{Operator: c.Operators[0].Public().Fingerprint(), Signature: signature}}))
	}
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
			stopped, err := node.OpenStopped(t.Context(), m.Config)
			clustertest.Must(t, err)
			backup, err := fsm.ReadBackup(bytes.NewReader(file))
			clustertest.Must(t, err)
			if _, err := stopped.PlanRestore(t.Context(), backup, node.RestoreOptions{AcceptLoss: true}); err != nil {
				t.Errorf("%s: %v", m.Name, err)
			}
			clustertest.Must(t, stopped.Close())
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
		clustertest.Must(t, far.LabelKey(t.Context(), "kept", map[string]string{"a": "b"}))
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
		if err := create("meanwhile"); !errors.Is(away.Explain(err), &api.Error{Code: api.CodeNoQuorum}) {
			t.Fatalf("a key for the incarnation before: %v", err)
		}
		clustertest.Must(t, create("meanwhile"))
	})
}
