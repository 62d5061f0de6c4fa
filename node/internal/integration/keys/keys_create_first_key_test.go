package keys_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// After the end of the create ceremony, a key can be made at any node, even at one that
// does not know about the end yet.
func TestTheFirstKeyIsMadeAnywhere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		leader := c.Leader()
		for _, m := range clustertest.Others(c, leader) {
			c.Network.Delay(leader.Host, m.Host, 100*time.Millisecond)
		}
		c.CreateDKEK()
		for _, m := range clustertest.Others(c, leader) {
			if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: m.Name, Type: hsm.ECDSAP256}); err != nil {
				t.Errorf("at %s: %v", m.Name, err)
			}
		}
	})
}

// A device that has just received the DKEK accepts a key, even if it was last checked before that.
func TestTheFirstKeyIsMadeInADeviceSeenBlank(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.Leader()
		m.Device.Hook(nil, func(call hsmtest.Call, _ error) {
			if call.Op == hsmtest.OpInfo {
				time.Sleep(time.Second) // a check takes so long that none has ended since
			}
		})
		c.CreateDKEK()
		if _, err := m.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Error(err)
		}
	})
}
