package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The other members remember how far a node's log has reached. That must not depend on the offset of a restore, which
// the node's log does not have while it is being replayed, or after another rollback.
func TestARestoredMemberRestartsOnALogFromBeforeTheRestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		restoreFirstBackup := f.BackUpHost()
		f.RestoreHost(func() { f.Create(f.Leader(), "since", hsm.Ed25519) })
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{})
		f.Create(f.Leader(), "after", hsm.Ed25519)
		virtualtime.Sleep(2 * time.Minute)

		restoreFirstBackup()
		virtualtime.Sleep(time.Minute)
		restarted := f.Follower()
		restarted.Restart()
		virtualtime.Sleep(time.Minute)
		clustertest.Must(t, restarted.Err())
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{})
		f.CheckSign(restarted, "since")
	})
}

func TestARestoreDoesNotDisableTheKeyOfTheHostsLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		configure := func(m *nodetest.Member) { m.Config.LogKeys = []string{"log"} }
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true, Configure: configure})
		f.Create(f.Leader(), "log", hsm.AES256)
		base, stolen := filepath.Join(t.TempDir(), "before.backup"), f.Follower()
		clustertest.Must(t, os.WriteFile(base, clustertest.Backup(t, f.Cluster), 0o600))
		f.RestoreHost(func() {
			_, err := f.Leader().Client().KeyRotate(t.Context(), api.KeyRequest{Key: "log"})
			clustertest.Must(t, err)
		})

		stolen.Crash()
		request := operator.Restore{Base: base, Stolen: []string{stolen.Name}}
		r, err := clustertest.PlanHostedRestore(t, f.Cluster, request)
		clustertest.Must(t, err)
		if err := r.Switch(); err == nil || !strings.Contains(err.Error(), "--reinstate log@2") {
			t.Fatalf("going back to before the rotation: %v", err)
		}
		request.Reinstate = []string{"log@2"}
		clustertest.RestoreHosted(t, f.Cluster, request)
	})
}

// Older releases recorded a rollback, but saved the previous state only in their copy of the state.
func TestARestoreUndoesARollbackThatAnOlderReleaseHasDetected(t *testing.T) {
	withRollback(t, nil, func(t *testing.T, f *clustertest.Fixture) {
		for _, m := range f.Members {
			files := clustertest.LocalOf(m.Node).Files()
			m.Close()
			_, err := files.Read("put-back-state")
			clustertest.Must(t, err)
			clustertest.Must(t, files.Remove("put-back-state"))
		}
		for _, m := range f.Members {
			m.Start()
		}
		virtualtime.Sleep(time.Minute)
		clustertest.RestoreHosted(t, f.Cluster, operator.Restore{})
		checkRollbackUndone(t, f, "new-")
	})
}
