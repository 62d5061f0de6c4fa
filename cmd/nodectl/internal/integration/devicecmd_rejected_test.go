package integration_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
)

// inUse is a device that several commands use at once. meanwhile runs during a login.
type inUse struct {
	hsm.Device
	meanwhile func()
}

func (d inUse) Close() error { return nil }

func (d inUse) Login(ctx context.Context, pin *hsm.Secret) error {
	d.meanwhile()
	return d.Device.Login(ctx, pin)
}

// A command that sends a PIN while another one does waits for the other, or until its
// --timeout. Otherwise both would write the file of rejected PINs and lose entries, and a
// rejected PIN would be sent again.
func TestTwoCommandsAtOnceForgetNoRejectedPIN(t *testing.T) {
	w := newWard(t)
	device, meanwhile := w.shared(1), func() {}
	w.opener = func(context.Context, string, *hsm.Secret, bool) (hsm.Token, error) {
		return hsm.Token{Device: inUse{device, meanwhile}}, nil
	}
	second := ""
	meanwhile = func() {
		meanwhile = func() {}
		second = w.objects("card:", "wrong", "--timeout", "100ms")
	}
	if code, said := w.run("device", "objects", "--device", "card:", "--pin-source", w.source("pin")); code != 0 {
		t.Errorf("the first: exit code %d, %s", code, said)
	}
	if !strings.Contains(second, "the PIN was not sent, because another nodectl is sending one to this device") {
		t.Errorf("the second says %q", second)
	}
	for _, want := range []string{"wrong PIN: 2 tries left", "was not sent again"} {
		if said := w.objects("card:", "wrong"); !strings.Contains(said, want) {
			t.Errorf("later it says %q, not %q", said, want)
		}
	}
}

// A PIN whose answer never came is sent again where the device shows that it cost no try. A PIN
// that was rejected is not.
func TestAPINWithoutAnAnswerIsSentAgain(t *testing.T) {
	w := newWard(t)
	device := hsmtest.Fault(w.shared(1))
	w.opener = func(context.Context, string, *hsm.Secret, bool) (hsm.Token, error) {
		return hsm.Token{Device: open{device}}, nil
	}
	info, err := device.Info(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	initialise := func(so string) string {
		_, said := w.run("device", "init", "--device", "card:", "--pin-source", w.source("pin"), "--so-pin-source", w.source(so), "--yes", info.Serial)
		return said
	}
	device.Plan(hsmtest.Plan{Op: hsmtest.OpInitialise, Flavour: hsmtest.DoneButFailed})
	if said := initialise("so"); !strings.Contains(said, hsmtest.ErrInjected.Error()) {
		t.Fatalf("without an answer: %s", said)
	}
	if said := initialise("so"); !strings.Contains(said, "is initialised for a DKEK") {
		t.Errorf("the right SO-PIN again: %s", said)
	}
	if said := initialise("other-so"); !strings.Contains(said, "wrong SO-PIN") {
		t.Errorf("a wrong SO-PIN: %s", said)
	}
	if said := initialise("other-so"); !strings.Contains(said, "SO-PIN: this PIN was not sent again") {
		t.Errorf("a wrong SO-PIN again: %s", said)
	}
	if said := initialise("so"); !strings.Contains(said, "is initialised for a DKEK") {
		t.Errorf("the right SO-PIN after a wrong one: %s", said)
	}
}

// open is a device that no command closes.
type open struct{ hsm.Device }

func (open) Close() error { return nil }

// Release 0.1.0 set a PIN with the byte-order mark of its file. A change from that file to itself removes the mark.
func TestAFormerReadingOfAPINIsReplaced(t *testing.T) {
	w := newWard(t)
	uri, _ := initialisedCard(t, "\uFEFF271828")
	w.must(os.WriteFile(filepath.Join(w.dir, "saved"), []byte("\uFEFF271828\r\n"), 0o600))
	for range 2 {
		w.does("device", "pin", "change", "--device", uri, "--source", w.source("saved"), "--new-source", w.source("saved"))
		for _, file := range []string{"pin", "saved"} {
			w.does("device", "objects", "--device", uri, "--pin-source", w.source(file))
		}
	}
}
