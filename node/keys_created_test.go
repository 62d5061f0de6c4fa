package node_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestCommittedKeyIsReturnedByAStoppingNode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Leader()
		m.Device.Hook(nil, func(call hsmtest.Call, _ error) {
			if call.Op == hsmtest.OpSync {
				c.Eventually("the key is committed", func() bool { _, ok := m.View().Key("k"); return ok })
				clustertest.LocalOf(m.Node).StopWithError(replog.ErrRemoved)
			}
		})
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Errorf("CreateKey reports a failure for a committed key: %v", err)
		}
	})
}
