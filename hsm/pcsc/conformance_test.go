//go:build pkcs11 && linux

package pcsc_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
)

// A card behind pcscd and a helper passes the conformance suite.
func TestConformanceOverPCSC(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	types := []hsm.KeyType{hsm.RSA1024, hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES128, hsm.AES256, hsm.Ed25519}
	if testing.Short() {
		types = []hsm.KeyType{hsm.ECDSAP256, hsm.AES256}
	}
	hsmtest.Run(t, hsmtest.Suite{
		SpendSOTries: true, Single: true, Types: types,
		Open: func(t *testing.T) hsmtest.Fixture {
			card := newChip(t)
			yank := plug(t, rig, 0, card)
			t.Cleanup(func() {
				yank()
				empty(t, 0)
			})
			device := open(t, card.Serial(), 0)
			return hsmtest.Fixture{Device: device, Reopen: func(t *testing.T) hsm.Device {
				must(t, device.Close())
				return open(t, card.Serial(), 0)
			}}
		},
	})
}
