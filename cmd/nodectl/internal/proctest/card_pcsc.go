//go:build pkcs11 && linux

package proctest

import (
	"testing"

	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// ReaderAndCard returns an empty reader with its own pcscd, and a blank card.
func ReaderAndCard(t *testing.T) (*pcsctest.Rig, *applet.Card) {
	t.Helper()
	rig, err := pcsctest.Start(1)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := rig.Close(); err != nil {
			t.Error(err)
		}
	})
	t.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket())
	card, err := applet.New(applet.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { card.Close() })
	return rig, card
}
