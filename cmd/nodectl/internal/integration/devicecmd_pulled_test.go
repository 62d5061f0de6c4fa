//go:build pkcs11 && linux

package integration_test

import (
	"context"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// If another card is in use, a card that is in no reader is not called so: the advice is to put
// it in.
func TestPulledBesideACardInUse(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	rig, card := proctest.ReaderAndCard(t)
	pull, err := rig.Plug(context.Background(), 0, card)
	if err != nil {
		t.Fatal(err)
	}
	defer pull()
	token, err := drivers.Open(t.Context(), "smartcard-hsm:serial="+card.Serial())
	if err != nil {
		t.Fatal(err)
	}
	defer token.Close()

	pulled, err := applet.New(applet.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer pulled.Close()
	d := &desk{t, t.TempDir()}
	uri := "smartcard-hsm:serial=" + pulled.Serial()
	info := d.nodectl(1, "device", "info", "--device", uri)
	d.says(info, pulled.Serial()+" was not found", pcsctest.Reader(0), "hint: plug in the device")
	doctor := d.nodectl(1, "device", "doctor", "--device", uri)
	d.says(doctor, pulled.Serial()+" was not found", "fix: plug the token in, or put the card into a reader",
		card.Serial()+", which a node or nodectl is using")
	for _, said := range []string{info, doctor} {
		if strings.Contains(said, "in use") || strings.Contains(said, "stop") || strings.Contains(said, "end the") {
			t.Errorf("wrong advice for a card that was pulled:\n%s", said)
		}
	}
}
