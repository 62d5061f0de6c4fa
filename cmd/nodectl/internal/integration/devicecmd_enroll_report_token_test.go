//go:build pkcs11 && linux

package integration_test

import (
	"os"
	"os/exec"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/testyubihsm"
)

func TestReportsOfTokensDiffer(t *testing.T) {
	testtier.Slowest(t)
	const pin, soPIN, label, owned = testyubihsm.PIN, "partition owner", "token of Alice", "&initialised=yes"
	for module, v := range map[string]struct {
		uri  string
		want []string
	}{
		"luna": {"", []string{`again\? \| yes for ecdsa-p256, aes-128`, `damaged\? \| yes`, `allows\? \| yes`}},
		yubiHSMModule: {owned, []string{`in the device\? \| yes for ecdsa-p256, aes-128`, `no\*\* for hmac-256`,
			`its keys\? \| .*anyone with the PIN`}},
	} {
		t.Run(module, func(t *testing.T) {
			d := &desk{t, t.TempDir()}
			path, token := d.vendorsToken(module, pin, soPIN, v.uri, label)
			d.nodectl(0, token.inits("init", "--present-pin-source", token.pin, "--yes", token.serial)...)
			enrols := token.inits("enroll", reportFlags(d.dir, "ecdsa-p256,aes-128,hmac-256")...)
			d.nodectl(0, enrols...)
			d.says(d.nodectl(1, enrols...), "has a DKEK: a report requires a device")
			checkReport(t, d.dir, v.want, pin, soPIN, label, token.serial, path)
		})
	}
}

// With initialised=yes, the driver does not list the keys of the token's owner.
func TestNoReportOfATokenWithItsOwnersKey(t *testing.T) {
	const module, pin = "/usr/lib/softhsm/libsofthsm2.so", "12345678"
	d := &desk{t, t.TempDir()}
	token := d.vendorTokens(module, pin, "87654321", "&initialised=yes", "owned")[0]
	out, err := exec.Command("pkcs11-tool", "--module", module, "--token-label", "owned", "--pin", pin,
		"--keygen", "--key-type", "AES:16", "--private").CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	d.says(d.nodectl(1, token.inits("enroll", reportFlags(d.dir, "aes-128")...)...), "holds keys or other objects")
	d.says(d.nodectl(0, "device", "info", "--device", token.uri, "--pin-source", token.pin), "blank")
	if _, err := os.Stat(d.dir + "/report.md"); err == nil {
		t.Error("a report was written")
	}
}
