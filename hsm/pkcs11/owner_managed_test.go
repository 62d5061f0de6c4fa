//go:build pkcs11 && linux

package pkcs11_test

import (
	"errors"
	"testing"

	vendor "github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// owned opens the token of a module as one that its owner keeps.
func owned(t *testing.T, module string) *pkcs11.Device {
	t.Helper()
	return open(t, pkcs11.Options{Module: module, Token: "a token", Initialised: true})
}

func stateOf(t *testing.T, device hsm.Device, want hsm.State, label string) {
	t.Helper()
	info, err := device.Info(t.Context())
	if err != nil || info.State != want || info.Label != label {
		t.Errorf("state %q and label %q, want %q and %q (%v)", info.State, info.Label, want, label, err)
	}
	if hidden := want == hsm.Ready && !info.LoggedIn; info.StateHidden != hidden {
		t.Errorf("state %q is hidden: %v, want %v", info.State, info.StateHidden, hidden)
	}
}

var ownedInit = hsm.InitOptions{Label: "a node", PIN: text(pin), Shares: 2}

// The states of a token that its owner keeps are true once its user has logged in, and before that
// if everybody may see the record. A host that ended between an initialisation and the shares goes
// on, since no SO-PIN is needed.
func TestStatesOfAnOwnersToken(t *testing.T) {
	const pin = "custodian:password"
	for name, at := range map[string]struct{ first, begun hsm.State }{
		"trouble":  {hsm.Blank, hsm.SharesMissing},
		"cloudhsm": {hsm.Ready, hsm.Ready}, // so that its host logs in
	} {
		t.Run(name, func(t *testing.T) {
			newTokensWithPINs(t, pin, soPIN, "a token")
			module := built(t, name)
			device := owned(t, module)
			ctx := t.Context()
			stateOf(t, device, at.first, "a token")
			must(t, device.Login(ctx, text(pin)))
			stateOf(t, device, hsm.Blank, "a token")
			_, err := device.DKEK(ctx)
			wants(t, err, hsm.ErrNotInitialised)
			must(t, device.Initialise(ctx, hsm.InitOptions{Label: "a node", PIN: text(pin), Shares: 2}))
			stateOf(t, device, hsm.SharesMissing, "a node")
			must(t, device.Close())
			device = owned(t, module)
			if info, err := device.Info(ctx); err != nil || info.State != at.begun {
				t.Errorf("after a restart: %+v, %v", info, err)
			}
			must(t, device.Login(ctx, text(pin)))
			for missing := range 2 {
				status, err := device.ImportShare(ctx, dkek())
				if err != nil || status.Missing != 1-missing {
					t.Fatalf("%+v, %v", status, err)
				}
			}
			stateOf(t, device, hsm.Ready, "a node")
			if device.Weakness() == "" {
				t.Error("it shows no weakness")
			}
		})
	}
}

// The PIN of a token that its owner keeps is sent once for an initialisation, never on its last
// try, and a rejection is not taken for one of the SO-PIN.
func TestInitialiseWithAnotherPIN(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := owned(t, module.path)
	other := ownedInit
	other.PIN = text("111111")
	refused := func() {
		t.Helper()
		err := device.Initialise(t.Context(), other)
		var wrong *hsm.PINError
		if wants(t, err, hsm.ErrNotLoggedIn); errors.As(err, &wrong) {
			t.Errorf("%v looks like a wrong SO-PIN", err)
		}
	}
	refused()
	module.at(t, "C_Login", "crash")
	refused()
	module.flag(t, vendor.CKF_USER_PIN_FINAL_TRY)
	other.PIN = text(pin)
	refused()
	if module.over() {
		t.Error("a PIN was sent again, or on the last try")
	}
	module.flag(t, 0)
	must(t, device.Initialise(t.Context(), ownedInit))
}

// Without its record, a token that still has keys looks blank to everybody but its user. It is not
// initialised until a host could list them.
func TestLostRecordOfAnOwnersToken(t *testing.T) {
	newTokens(t, "a token")
	device := owned(t, softHSM)
	prepare(t, device)
	must(t, device.Close())
	run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--delete-object", "--type", "data", "--label", "keycustodian")
	device = owned(t, softHSM)
	stateOf(t, device, hsm.Blank, "a token")
	wants(t, device.Initialise(t.Context(), ownedInit), hsm.ErrWrongState)
	stateOf(t, device, hsm.NoBackup, "a token")
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 {
		t.Errorf("%d keys of 1, %v", len(objects), err)
	}
	must(t, device.Initialise(t.Context(), ownedInit))
	must(t, device.Login(t.Context(), text(pin)))
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 0 {
		t.Errorf("%d keys of 0, %v", len(objects), err)
	}
}

// Keys of the owner are not listed, so no host deletes them.
func TestAnOwnersKeysAreNotShown(t *testing.T) {
	newTokens(t, "a token")
	tool(t, "--keypairgen", "--key-type", "EC:prime256v1", "--label", "the owner's", "--id", "01")
	device := owned(t, softHSM)
	prepare(t, device)
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 || objects[0].Slot != 1 {
		t.Errorf("%+v, %v", objects, err)
	}
}
