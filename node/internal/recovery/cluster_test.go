package recovery_test

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func createKey(t *testing.T, c *nodetest.Cluster, name string) {
	t.Helper()
	_, err := c.Leader().CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.AES256})
	must(t, err)
}

// startHosts starts a cluster on a host's log, with the key "kept". goOn puts the host back to that
// moment, and begins a new incarnation.
func startHosts(t *testing.T) (c *nodetest.Cluster, goOn func()) {
	c = nodetest.StartWith(t, 3, nodetest.Options{Hosted: true})
	createKey(t, c, "kept")
	snapshot := c.Leader().Embedder.Raft.Snapshot()
	must(t, snapshot.Error())
	meta, content, err := snapshot.Open()
	must(t, err)
	backup, err := io.ReadAll(content)
	must(t, err)
	return c, func() {
		must(t, c.Leader().Embedder.Raft.Restore(meta, bytes.NewReader(backup), time.Minute))
		time.Sleep(5 * time.Second)
		plan, err := c.Leader().PlanNewIncarnation(t.Context(), "")
		must(t, err)
		signature, err := fsm.SignMessage(c.Operators[0].Key, fsm.DomainRecover, plan.Statement)
		must(t, err)
		must(t, c.Leader().BeginIncarnation(t.Context(), plan, []fsm.Approval{{Operator: c.Operators[0].Public().Fingerprint(), Signature: signature}}))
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
		m, operator := c.Leader(), c.Operators[0]
		remote, err := client.New(client.Config{
			Key: operator.Key, Addresses: []string{m.Addr()}, Members: []string{m.Fingerprint().String()}, Dial: c.Network.Host("127.0.1.1").Dial,
		})
		must(t, err)
		defer remote.Close()
		var file []byte
		_, err = remote.Do(t.Context(), api.ClusterBackup, nil, &file)
		must(t, err)
		var opened api.Ceremony
		_, err = remote.Do(t.Context(), api.OperatorGovern, api.GovernRequest{Number: 1, Policy: &api.Policy{Copies: 2, DeleteAfterSeconds: 60}}, &opened)
		must(t, err)
		c.Approve(m.Ceremonies()[0].ID, 1)
		time.Sleep(10 * time.Millisecond)
		c.CrashAll()
		for _, m := range c.Members {
			must(t, os.RemoveAll(filepath.Join(m.Config.Dir, "raft")))
			stopped, err := node.OpenStopped(t.Context(), m.Config)
			must(t, err)
			backup, err := fsm.ReadBackup(bytes.NewReader(file))
			must(t, err)
			if _, err := stopped.PlanRestore(t.Context(), backup, node.RestoreOptions{AcceptLoss: true}); err != nil {
				t.Errorf("%s: %v", m.Name, err)
			}
			must(t, stopped.Close())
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
		must(t, far.LabelKey(t.Context(), "kept", map[string]string{"a": "b"}))
		goOn()
		_, err := far.CreateKey(t.Context(), node.KeySpec{Name: "new", Type: hsm.AES256})
		must(t, err)
	})
}
