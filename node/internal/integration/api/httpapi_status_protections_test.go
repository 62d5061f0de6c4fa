package api_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestStatusComparesTheSettings(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Transit: true})
		c, asked, other := f.Cluster, f.Leader(), f.Follower()
		clustertest.WantProtection(c, asked, api.ProtectionTransitPort, api.ProtectionGood, 0)
		other.Close()
		clustertest.WantProtection(c, asked, api.ProtectionTransitPort, api.ProtectionUnknown, 0)

		other.Config.TransitListen = ""
		other.Config.AuditSinks = []node.AuditSink{{URL: "file:" + t.TempDir() + "/audit", Required: true}}
		other.Start()
		f.AwaitDevice(other)
		clustertest.WantProtection(c, asked, api.ProtectionTransitPort, api.ProtectionBad, 1)
		clustertest.WantProtection(c, asked, api.ProtectionRequiredSinks, api.ProtectionBad, 2)
		scrape := string(clustertest.NewBrowser(t, c, c.Operators[0].Key).Get(asked, "/metrics").Body)
		for _, want := range []string{`{name="transit_port"} 0`, `{name="plans"} 1`} {
			if !strings.Contains(scrape, "keycustodian_protection"+want) {
				t.Errorf("the metrics lack %s", want)
			}
		}
	})
}

func TestStatusCountsKeysInNoBackup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var ahead atomic.Int64
		c := nodetest.StartWith(t, 1, nodetest.Options{Now: func(int) time.Time { return time.Now().Add(time.Duration(ahead.Load())) }})
		m := c.Leader()
		remote := clustertest.Dial(c, c.Operators[0], m)
		defer remote.Close()
		storeBackup := func() {
			var file []byte
			_, err := remote.Do(client.WithBackupConfirmation(t.Context()), api.ClusterBackup, nil, &file)
			clustertest.Must(t, err)
			b := clustertest.ReadBackup(t, file)
			clustertest.Call(c, m, api.ClusterBackupConfirm, api.BackupConfirmRequest{Index: b.Index, At: time.UnixMilli(b.Time)}, nil)
		}
		clustertest.MakeKey(t, m, "old")
		storeBackup()
		clustertest.WantProtection(c, m, api.ProtectionBackups, api.ProtectionGood, 0)

		clustertest.MakeKey(t, m, "new")
		clustertest.Call(c, m, api.KeyRotate, api.KeyRequest{Key: "old"}, &api.Key{})
		clustertest.ImportPlainKey(c, "imported", clustertest.PlainKey(t, hsm.ECDSAP256))
		clustertest.WantProtection(c, m, api.ProtectionBackups, api.ProtectionGood, 3)
		ahead.Store(int64(49 * time.Hour))
		clustertest.WantProtection(c, m, api.ProtectionBackups, api.ProtectionBad, 3)
		storeBackup()
		clustertest.WantProtection(c, m, api.ProtectionBackups, api.ProtectionGood, 0)

		clustertest.MakeKey(t, m, "last")
		clustertest.Backup(t, c) // which nobody confirms
		clustertest.WantProtection(c, m, api.ProtectionBackups, api.ProtectionUnknown, 0)
	})
}
