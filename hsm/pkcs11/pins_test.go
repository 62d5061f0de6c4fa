//go:build pkcs11 && linux

package pkcs11_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// The PINs of a token that its vendor's tool has initialised have any form that the token takes:
// a user and a password, or a passphrase.
func TestPINsOfOtherTools(t *testing.T) {
	const pin, soPIN, next = "custodian:pass word 42", "correct horse", "custodian:another"
	newTokensWithPINs(t, pin, soPIN, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	ctx := t.Context()
	must(t, device.Login(ctx, text(pin)))
	must(t, device.ChangePIN(ctx, text(pin), text(next)))
	must(t, device.UnblockPIN(ctx, text(soPIN), text(pin)))
	must(t, device.ChangeSOPIN(ctx, text(soPIN), text("battery staple")))
	must(t, device.Initialise(ctx, hsm.InitOptions{SOPIN: text("battery staple"), PIN: text(next), Shares: 1}))
	must(t, device.Login(ctx, text(next)))
}

// A PIN that the token cannot have is refused before anything is sent, and the error says what
// the token takes.
func TestPINsAreAsLongAsTheTokenSays(t *testing.T) {
	newTokensWithPINs(t, "1234", "87654321", "a token")
	device := open(t, pkcs11.Options{Module: built(t, "opencryptoki")})
	for _, pin := range []string{"123", "123456789"} {
		for what, err := range map[string]error{
			"CheckPIN":   hsm.CheckPIN(device, text(pin)),
			"CheckSOPIN": hsm.CheckSOPIN(device, text(pin)),
			"Initialise": device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text("87654321"), PIN: text(pin), Shares: 1}),
		} {
			if wants(t, err, hsm.ErrBadPINFormat); err != nil && !strings.Contains(err.Error(), "4 to 8 characters") {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
	must(t, hsm.CheckPIN(device, text("1234")))
	must(t, hsm.CheckSOPIN(device, text("87654321")))
	must(t, device.Login(t.Context(), text("1234")))
}
