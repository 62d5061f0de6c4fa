package keys_test

import (
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestSettingsAreReportedOnlyWhenTheyChange(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		awaitReport := func(want fsm.MemberSettings) {
			t.Helper()
			n := clustertest.LocalOf(m.Node)
			c.Eventually("the settings are recorded", func() bool {
				row, ok := n.View().Member(n.ID())
				return ok && want.Equal(row.Settings)
			})
			virtualtime.Sleep(10 * time.Second)
			index := n.View().Index()
			virtualtime.Sleep(2 * time.Minute)
			if now := n.View().Index(); now != index {
				t.Errorf("the idle cluster wrote %d entries", now-index)
			}
		}
		awaitReport(fsm.MemberSettings{})

		m.Close()
		m.Config.HealthListen, m.Config.AuditKeep = "127.0.0.1:7401", 48*time.Hour
		for _, required := range []bool{true, true, false} {
			sink := node.AuditSink{URL: "file:" + filepath.Join(t.TempDir(), "audit"), Required: required}
			m.Config.AuditSinks = append(m.Config.AuditSinks, sink)
		}
		m.Start()
		file := []string{"file"}
		awaitReport(fsm.MemberSettings{HealthPort: 7401, AuditKeepSeconds: 48 * 3600, RequiredSinks: file, BestEffortSinks: file,
			LoopbackPorts: []uint16{7401}})
	})
}
