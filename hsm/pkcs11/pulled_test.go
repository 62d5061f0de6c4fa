//go:build pkcs11 && linux

package pkcs11_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// A token that was pulled is gone. Once it is back, it can be used without a new login by the
// caller.
func TestPulledToken(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	must(t, sign(t.Context(), device))
	folders, err := filepath.Glob(filepath.Join(filepath.Dir(os.Getenv("SOFTHSM2_CONF")), "tokens", "*"))
	must(t, err)
	away := filepath.Join(t.TempDir(), "away")
	run(t, "mv", folders[0], away)
	module.at(t, "C_SignInit", "return 32") // device removed
	for range 2 {
		wants(t, sign(t.Context(), device), hsm.ErrGone)
	}
	_, err = device.Info(t.Context())
	wants(t, err, hsm.ErrGone)
	run(t, "mv", away, folders[0])
	must(t, sign(t.Context(), device))
}

// Provisioning can be interrupted anywhere and then be repeated from its start.
func TestInterruptedProvision(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.disguise(t)
	for _, function := range []string{"C_InitToken", "C_InitPIN", "C_CreateObject", "C_Logout", "C_Login", "C_DestroyObject", "C_WrapKey", "C_UnwrapKey"} {
		// A new device, since a helper that crashes often is not restarted for a while.
		device := open(t, pkcs11.Options{Module: module.path})
		for _, what := range []string{"return 5", "after 5", "crash", "return 32"} {
			module.at(t, function, what)
			err := device.Initialise(t.Context(), hsm.InitOptions{Label: "a token", SOPIN: text(soPIN), PIN: text(pin), Shares: 1})
			if err == nil {
				err = device.Login(t.Context(), text(pin))
			}
			if err == nil {
				_, err = device.ImportShare(t.Context(), dkek())
			}
			known(t, function+" "+what, err)
			if !module.over() {
				t.Errorf("%s %s: it was not called", function, what)
			}
			prepare(t, device)
			must(t, sign(t.Context(), device))
		}
	}
}

// Nothing is wrapped or made if the wrapping key is not that of the record.
func TestAnotherWrappingKey(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	must(t, device.Close())
	newThief(t).replaceWrappingKey()
	device = open(t, pkcs11.Options{Token: "a token"})
	must(t, device.Login(t.Context(), text(pin)))
	_, err = device.DKEK(t.Context())
	wants(t, err, hsm.ErrWrongState)
	_, err = device.Wrap(t.Context(), 1, "")
	wants(t, err, hsm.ErrWrongState)
	_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
	wants(t, err, hsm.ErrWrongState)
	_, err = device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrWrongState)
	must(t, sign(t.Context(), device))
}

// If somebody deletes the wrapping key while the token is in use, the error says so.
func TestWrappingKeyDeletedMeanwhile(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	tool(t, "--delete-object", "--type", "secrkey", "--label", "keycustodian wrapping key")
	_, err = device.Wrap(t.Context(), 1, "")
	wants(t, err, hsm.ErrWrongState)
	_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
	wants(t, err, hsm.ErrWrongState)
	must(t, sign(t.Context(), device))
	prepare(t, device) // which initialises it again
	_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
	must(t, err)
}
