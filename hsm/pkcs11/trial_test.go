//go:build pkcs11 && linux

package pkcs11_test

import (
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// A token that cannot hold a DKEK is not wiped: Initialise finds that out before it deletes
// anything, and says why.
func TestATokenIsNotWipedInVain(t *testing.T) {
	for name, c := range map[string]struct {
		module string
		old    bool // an old firmware
		login  bool
		want   error
		says   string
	}{
		"it wraps in another way":                  {"luna", true, true, hsm.ErrWrapsNothing, "RFC 5649"},
		"it wraps in another way, without a login": {"luna", true, false, hsm.ErrNotLoggedIn, "log in first"},
		"only its user can find out":               {"luna", false, false, hsm.ErrNotLoggedIn, "log in first"},
		"it takes no keys":                         {"cknfast", false, true, hsm.ErrWrapsNothing, "CKNFAST_OVERRIDE_SECURITY_ASSURANCES"},
		"it has no SO":                             {"cloudhsm", false, false, hsm.ErrUnsupported, "initialised=yes"},
		"its owner initialises it":                 {"cknfast", false, true, hsm.ErrUnsupported, "initialised=yes"},
		"its keys do not leave it":                 {"tpm2", false, true, hsm.ErrWrapsNothing, "CKM_AES_KEY_WRAP_KWP"},
		"it wraps nothing":                         {"nethsm", false, true, hsm.ErrWrapsNothing, "the keys on it can be used"},
	} {
		t.Run(name, func(t *testing.T) {
			const pin = "64821900"
			newTokensWithPINs(t, pin, soPIN, "a token")
			tool := func(arguments ...string) string {
				return run(t, "pkcs11-tool", append([]string{"--module", softHSM, "--token-label", "a token", "--login", "--pin", pin}, arguments...)...)
			}
			t.Setenv("P11NETHSM_CONFIG_FILE", os.DevNull)
			if c.want == hsm.ErrUnsupported {
				t.Setenv("CKNFAST_OVERRIDE_SECURITY_ASSURANCES", "import")
			}
			tool("--keypairgen", "--key-type", "EC:prime256v1", "--label", "the owner's", "--id", "01")
			module := built(t, c.module)
			if c.old {
				must(t, os.WriteFile(module+".old", nil, 0o600))
			}
			device := open(t, pkcs11.Options{Module: module})
			if c.login {
				must(t, device.Login(t.Context(), text(pin)))
			}
			err := device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text(soPIN), PIN: text("76543210"), Shares: 1})
			if wants(t, err, c.want); err != nil && !strings.Contains(err.Error(), c.says) {
				t.Errorf("%v does not say %q", err, c.says)
			}
			if left := tool("--list-objects", "--type", "privkey"); !strings.Contains(left, "the owner's") {
				t.Errorf("the owner's key is gone:\n%s", left)
			}
		})
	}
}

// A host can ask whether a token can hold a DKEK. The answer leaves nothing on the token. Without a
// login, it is never no.
func TestTryDKEK(t *testing.T) {
	for name, c := range map[string]struct {
		module         string
		old            bool // an old firmware
		owned          bool
		anybody, users error
	}{
		"it can":                       {module: "opencryptoki"},
		"it wraps in another way":      {module: "luna", old: true, anybody: hsm.ErrNotLoggedIn, users: hsm.ErrWrapsNothing},
		"it shows nothing to others":   {module: "cloudhsm", owned: true, anybody: hsm.ErrNotLoggedIn},
		"it takes no keys":             {module: "cknfast", anybody: hsm.ErrNotLoggedIn, users: hsm.ErrWrapsNothing},
		"it wraps nothing, as it says": {module: "tpm2", anybody: hsm.ErrWrapsNothing, users: hsm.ErrWrapsNothing},
	} {
		t.Run(name, func(t *testing.T) {
			const pin = "my:12345"
			newTokensWithPINs(t, pin, soPIN, "a token")
			module := built(t, c.module)
			if c.old {
				must(t, os.WriteFile(module+".old", nil, 0o600))
			}
			device := open(t, pkcs11.Options{Module: module, Token: "a token", Initialised: c.owned})
			if err := device.TryDKEK(t.Context()); !errors.Is(err, c.anybody) {
				t.Errorf("without a login: %v, want %v", err, c.anybody)
			}
			must(t, device.Login(t.Context(), text(pin)))
			if err := device.TryDKEK(t.Context()); !errors.Is(err, c.users) {
				t.Errorf("with a login: %v, want %v", err, c.users)
			}
			left := run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--login", "--pin", pin, "--list-objects")
			if strings.Contains(left, "Object;") {
				t.Errorf("it left\n%s", left)
			}
		})
	}
}
