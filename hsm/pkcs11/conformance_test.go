//go:build pkcs11 && linux

package pkcs11_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// SoftHSM2 behind a helper passes the conformance suite.
func TestConformance(t *testing.T) {
	needs(t, "softhsm2-util")
	hsmtest.Run(t, hsmtest.Suite{
		SpendSOTries: true, NeverBlocks: true, Plain: true,
		Open: func(t *testing.T) hsmtest.Fixture {
			newTokens(t, "a token")
			device := open(t, pkcs11.Options{Token: "a token"})
			return hsmtest.Fixture{Device: device, Reopen: func(t *testing.T) hsm.Device {
				must(t, device.Close())
				return open(t, pkcs11.Options{Token: "conformance"})
			}}
		},
	})
}
