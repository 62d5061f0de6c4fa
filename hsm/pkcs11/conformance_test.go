//go:build pkcs11 && linux

package pkcs11_test

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// fixture opens a token for the conformance suite.
func fixture(t *testing.T, options pkcs11.Options) hsmtest.Fixture {
	device := openWithAllTypes(t, options)
	return hsmtest.Fixture{Device: device, Reopen: func(t *testing.T) hsm.Device {
		info, err := device.Info(t.Context())
		must(t, err)
		must(t, device.Close())
		if !options.Initialised { // its label may have changed
			options.Serial, options.Token = info.Serial, ""
		}
		return openWithAllTypes(t, options)
	}}
}

func softHSMFixture(t *testing.T) hsmtest.Fixture {
	newTokens(t, "a token")
	return fixture(t, pkcs11.Options{Token: "a token"})
}

// otherToken is the variable that describes a token to test, and to erase: see ../RECIPES.md.
const otherToken = "KEYCUSTODIAN_ERASE_TOKEN"

// SoftHSM2 behind a helper passes the conformance suite, or else the token that otherToken describes.
func TestTokenConformance(t *testing.T) {
	needs(t, "softhsm2-util")
	suite := hsmtest.Suite{SpendSOTries: true, NeverBlocks: true, Plain: true, Open: softHSMFixture}
	if description := os.Getenv(otherToken); description != "" {
		suite = suiteFor(t, description)
	}
	hsmtest.Run(t, suite)
}

// suiteFor returns the suite for a token that exchanges its keys with SoftHSM2. It sends no wrong
// SO-PIN and does not block the PIN, since either can cost a physical token.
func suiteFor(t *testing.T, description string) hsmtest.Suite {
	var token struct {
		pkcs11.Options
		SOPIN string
	}
	decoder := json.NewDecoder(strings.NewReader(description))
	decoder.DisallowUnknownFields()
	must(t, decoder.Decode(&token))
	if token.Module == "" || token.Serial == "" || token.SOPIN == "" && !token.Initialised {
		t.Fatalf("%s needs Module, Serial, and either SOPIN or Initialised", otherToken)
	}
	// Otherwise each test would spend a try on a mistyped PIN.
	device := openWithAllTypes(t, token.Options)
	if !token.Initialised {
		must(t, device.UnblockPIN(t.Context(), text(token.SOPIN), text(pin)))
	}
	must(t, device.Login(t.Context(), text(pin)))
	must(t, device.Close())
	return hsmtest.Suite{
		Single: true, NeverBlocks: true, Plain: true, NoSO: token.Initialised, Peer: softHSMFixture,
		Open: func(t *testing.T) hsmtest.Fixture {
			f := fixture(t, token.Options)
			f.SOPIN = token.SOPIN
			return f
		},
	}
}
