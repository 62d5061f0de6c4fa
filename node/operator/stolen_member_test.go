package operator_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// The stolen member holds the cluster at a command version in which a removal records no device.
func TestATheftIsRecordedAfterTheRaise(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) {
			m.Config.Memory.ReadUpTo(7)
		}})
		stolen := c.Follower()
		row, _ := c.Leader().View().Member(stolen.ID())
		stolen.Crash()
		for _, m := range c.Members {
			if m != stolen {
				must(t, clustertest.SetMaxVersion(t.Context(), m.Node, fsm.CommandVersion))
			}
		}
		config := c.OperatorConfig(0)
		config.Confirm = func(context.Context, operator.Question) error { return nil }
		must(t, operator.New(config).RemoveStolen(t.Context(), operator.Replacement{Node: stolen.Name, Stolen: true}))
		for d := range c.Leader().View().FormerDevices() {
			if d.Serial == row.Device.Serial && d.Lost != "" && d.KCV == row.Device.KCV {
				return
			}
		}
		t.Error("the device is not recorded as lost")
	})
}
