//go:build pkcs11 && linux

package integration_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
)

// desk is a place where somebody uses a card in a reader, with nodectl only.
type desk struct {
	*testing.T
	dir string
}

// nodectl runs a command that must end with this exit code, and returns its output.
func (d *desk) nodectl(code int, args ...string) string {
	d.Helper()
	var said bytes.Buffer
	getenv := func(name string) string {
		if name == "XDG_STATE_HOME" {
			return d.dir
		}
		return os.Getenv(name)
	}
	if got := run(d.Context(), args, cli.Streams{In: strings.NewReader(""), Out: &said, Err: &said}, getenv); got != code {
		d.Fatalf("%s: exit code %d, not %d:\n%s", strings.Join(args, " "), got, code, &said)
	}
	return said.String()
}

func (d *desk) says(said string, wants ...string) {
	d.Helper()
	for _, want := range wants {
		if !strings.Contains(said, want) {
			d.Errorf("%q is not in\n%s", want, said)
		}
	}
}

func (d *desk) file(name, content string) string {
	d.Helper()
	path := filepath.Join(d.dir, name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		d.Fatal(err)
	}
	return "file:" + path
}

// The single commands that prepare a new card, before its node runs, through a real pcscd.
// Also what can go wrong there.
func TestFromTheBox(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	rig, card := proctest.ReaderAndCard(t)
	d := &desk{t, t.TempDir()}
	d.says(d.nodectl(0, "device", "list", "--local"), pcsctest.Reader(0))
	pull, err := rig.Plug(context.Background(), 0, card)
	if err != nil {
		t.Fatal(err)
	}
	defer pull()
	for deadline := time.Now().Add(proctest.SettleTime); !strings.Contains(d.nodectl(0, "device", "list", "--local"), card.Serial()); {
		if time.Now().After(deadline) {
			t.Fatalf("no reader has %s: %s", card.Serial(), d.nodectl(0, "device", "list", "--local"))
		}
	}
	d.says(d.nodectl(0, "device", "doctor"), "listens at "+rig.Socket(), "SmartCard-HSM "+card.Serial())

	pin, next, so, known := d.file("pin", "271828"), d.file("next", "314159"), d.file("so", "0123456789abcdef"), d.file("known", hsm.DefaultPIN)
	uri := "smartcard-hsm:serial=" + card.Serial()
	d.says(d.nodectl(0, "device", "info", "--device", uri), "blank")
	d.says(d.nodectl(1, "device", "init", "--device", uri, "--pin-source", known, "--so-pin-source", so), "default PIN is not allowed")
	d.says(d.nodectl(0, "device", "init", "--device", uri, "--pin-source", pin, "--so-pin-source", so, "--label", "box"), "is initialised", "box")
	d.says(d.nodectl(0, "device", "mechanisms", "--device", uri), "until it is enrolled")
	record := filepath.Join(d.dir, "enrolment.json")
	d.says(d.nodectl(0, "device", "enroll", "--device", uri, "--pin-source", pin, "--scratch", "--out", record,
		"--types", "rsa-1024,ecdsa-p256,ed25519,aes-128"), "3 of 4 key types can be restored")

	enrolled := uri + "?pin-source=" + pin + "&enrolment=" + record
	said := d.nodectl(0, "device", "mechanisms", "--device", enrolled)
	d.says(said, "ecdsa-p256", "aes-128")
	if strings.Contains(said, "rsa-2048") || strings.Contains(said, "ed25519") {
		t.Errorf("it makes what did not come back: %s", said)
	}
	d.says(d.nodectl(0, "device", "objects", "--device", enrolled), "FINGERPRINT")
	d.says(d.nodectl(0, "device", "doctor", "--device", enrolled), "keys of 3 types", "3 left")
	d.says(d.nodectl(0, "device", "pin", "change", "--device", uri, "--source", pin, "--new-source", next), "the PIN was changed")
	d.says(d.nodectl(1, "device", "objects", "--device", enrolled), "was not sent again", "--again")
	d.says(d.nodectl(0, "device", "pin", "unblock", "--device", uri, "--source", so, "--new-source", pin), "the PIN was changed")

	// Another process uses the card.
	token, err := drivers.Open(t.Context(), uri)
	if err != nil {
		t.Fatal(err)
	}
	d.says(d.nodectl(1, "device", "info", "--device", uri), "in use by another process", "query the node over its socket")
	d.says(d.nodectl(0, "device", "list", "--local"), "in use by another process")
	if err := token.Close(); err != nil {
		t.Fatal(err)
	}
	d.says(d.nodectl(0, "device", "objects", "--device", enrolled), "FINGERPRINT")

	// The card is pulled and put back, and then pcscd stops.
	pull()
	for deadline := time.Now().Add(proctest.SettleTime); strings.Contains(d.nodectl(0, "device", "list", "--local"), card.Serial()); {
		if time.Now().After(deadline) {
			t.Fatal("the card is still in its reader")
		}
	}
	d.says(d.nodectl(1, "device", "info", "--device", uri), "device is gone", "nodectl device doctor")
	if pull, err = rig.Plug(context.Background(), 0, card); err != nil {
		t.Fatal(err)
	}
	defer pull()
	d.nodectl(0, "device", "doctor", "--device", enrolled)
	d.says(d.nodectl(0, "device", "objects", "--device", enrolled), "FINGERPRINT")
	t.Setenv("PCSCLITE_CSOCK_NAME", filepath.Join(d.dir, "none"))
	d.says(d.nodectl(1, "device", "info", "--device", uri), "pcscd is not running", "pcscd.socket")
	d.says(d.nodectl(1, "device", "doctor"), "broken")
}
