//go:build pkcs11 && linux

package pkcs11_test

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// List returns a module's tokens and the states of their PINs.
func TestList(t *testing.T) {
	newTokens(t, "one", "two")
	device := open(t, pkcs11.Options{Token: "two", Slots: 7})
	info, err := device.Info(t.Context())
	must(t, err)
	if info.Slots != 7 {
		t.Errorf("%d slots", info.Slots)
	}
	if err := device.Login(t.Context(), text("000000")); err == nil {
		t.Fatal("a wrong PIN is right")
	}
	found, err := pkcs11.List(t.Context(), softHSM)
	must(t, err)
	seen := map[string]pkcs11.Found{}
	for _, f := range found {
		seen[f.Token] = f
	}
	if len(found) != 3 || seen["one"].PIN != pkcs11.PINFine || seen["two"].PIN != pkcs11.PINLow || seen["two"].Serial != info.Serial ||
		seen[""].PIN != pkcs11.PINMissing || seen[""].Serial != "" {
		t.Errorf("%+v", found)
	}
	if _, err := pkcs11.List(t.Context(), "/none"); !errors.Is(err, pkcs11.ErrModule) {
		t.Errorf("%v", err)
	}
}
