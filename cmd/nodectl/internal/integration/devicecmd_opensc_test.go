//go:build pkcs11 && linux

package integration_test

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

// openSC returns the path of OpenSC's module.
func openSC(t *testing.T) string {
	t.Helper()
	modules, _ := filepath.Glob("/usr/lib/*/opensc-pkcs11.so")
	if len(modules) == 0 {
		t.Fatal("OpenSC's module is not installed (Debian: opensc-pkcs11)")
	}
	return modules[0]
}

// A SmartCard-HSM cannot wrap keys through OpenSC's module. Every command then says which
// driver to use, and never advises to wipe or enrol the card.
func TestSmartCardHSMThroughOpenSC(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	module := openSC(t)
	rig, card := proctest.ReaderAndCard(t)
	pull, err := rig.Plug(context.Background(), 0, card)
	if err != nil {
		t.Fatal(err)
	}
	defer pull()
	d := &desk{t, t.TempDir()}
	pin, so := d.file("pin", "271828"), d.file("so", "0123456789abcdef")
	d.nodectl(0, "device", "init", "--device", "smartcard-hsm:serial="+card.Serial(), "--pin-source", pin, "--so-pin-source", so)

	uri := drivers.TokenURI(card.Serial(), module, pin, so)
	for _, c := range []struct {
		code int
		args []string
	}{
		{0, []string{"device", "list", "--local", "--module", module}},
		{0, []string{"device", "info", "--device", uri}},
		{0, []string{"device", "mechanisms", "--device", uri}},
		{1, []string{"device", "doctor", "--device", uri}},
		{1, []string{"device", "enroll", "--device", uri, "--out", d.dir + "/e", "--scratch"}},
		{1, []string{"device", "init", "--device", uri, "--yes", card.Serial()}},
	} {
		said := d.nodectl(c.code, c.args...)
		d.says(said, "wraps no keys", "smartcard-hsm:")
		for _, wrong := range []string{"device init", "deletes its keys", "device enroll", "initialise it", "initialise the", "initialised", "be wiped"} {
			if strings.Contains(said, wrong) {
				t.Errorf("%s says %q:\n%s", c.args[1], wrong, said)
			}
		}
	}
	d.nodectl(0, "device", "objects", "--device", uri)
	if info := d.nodectl(0, "device", "info", "--device", "smartcard-hsm:serial="+card.Serial()); !strings.Contains(info, string(hsm.SharesMissing)) {
		t.Errorf("the card is another now:\n%s", info)
	}
}
