//go:build pkcs11 && linux

package integration_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testyubihsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
)

// vendorModule compiles a module that behaves like that of a vendor, and returns its path.
func vendorModule(t *testing.T, name string) (path string) {
	t.Helper()
	run := func(program string, arguments ...string) string {
		t.Helper()
		out, err := exec.Command(program, arguments...).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", program, err, out)
		}
		return strings.TrimSpace(string(out))
	}
	headers := run("go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11")
	path = filepath.Join(t.TempDir(), name+".so")
	run("gcc", "-shared", "-fPIC", "-I", headers, "-o", path, "../../../../hsm/pkcs11/testdata/"+name+".c", "-ldl")
	return path
}

// vendorToken is a token that a vendor's tool has initialised.
type vendorToken struct{ serial, uri, pin, soPIN string }

// vendorTokens makes a token of each label for a module. more is added to their URIs.
func (d *desk) vendorTokens(module, pin, soPIN, more string, labels ...string) []vendorToken {
	d.Helper()
	hsmtest.SoftHSM(d, pin, soPIN, labels...)
	found, err := drivers.Tokens(d.Context(), module)
	if err != nil {
		d.Fatal(err)
	}
	var tokens []vendorToken
	for _, f := range found {
		if slices.Contains(labels, f.Token) {
			tokens = append(tokens, vendorToken{f.Serial, drivers.TokenURI(f.Serial, module, "", "") + more, d.file("pin", pin), d.file("so", soPIN)})
		}
	}
	return tokens
}

// yubiHSMModule is the name by which tests select Yubico's real module, in place of an imitation.
const yubiHSMModule = "yubihsm"

// yubiHSMs returns the path of Yubico's module, and stand-ins for count devices.
func (d *desk) yubiHSMs(count int) (module string, tokens []vendorToken) {
	d.Helper()
	host := testyubihsm.NewHost(d)
	for range count {
		serial := host.AddDevice(d).Serial()
		uri := drivers.TokenURI(serial, host.Module, "", "") + "&initialised=yes"
		tokens = append(tokens, vendorToken{serial, uri, d.file("pin", testyubihsm.PIN), d.file("so", "not for modules")})
	}
	return host.Module, tokens
}

// vendorsToken returns the path of the named module, and its only token. The other arguments are those of
// vendorTokens, and do not apply to a YubiHSM.
func (d *desk) vendorsToken(name, pin, soPIN, more, label string) (module string, token vendorToken) {
	d.Helper()
	if name == yubiHSMModule {
		module, tokens := d.yubiHSMs(1)
		return module, tokens[0]
	}
	module = vendorModule(d.T, name)
	return module, d.vendorTokens(module, pin, soPIN, more, label)[0]
}

// inits returns the arguments of a command that initialises a token, with its present PIN as the new
// one.
func (v vendorToken) inits(command string, more ...string) []string {
	return append([]string{"device", command, "--device", v.uri, "--pin-source", v.pin, "--so-pin-source", v.soPIN}, more...)
}

// The commands say of each vendor's token whether it can be a member's device. If not, they say why,
// and that its keys can be used. If only its user can find out, they say so.
func TestVendorsTokens(t *testing.T) {
	if !proctest.InOwnProcess(t) {
		return
	}
	const yes, no, unknown = "yes", "no", "unknown"
	for name, v := range map[string]struct {
		module, pin, soPIN string
		uri                string // what is added to it
		setting            string // of the module
		old                bool   // an old firmware
		anybody, user      string // whether it can be a member's device, without and with a login
		why                string
	}{
		"openCryptoki": {module: "opencryptoki", pin: "12345678", soPIN: "24681357", anybody: yes, user: yes},
		"Kryoptic": {module: "kryoptic", pin: "correct horse", soPIN: "battery staple",
			setting: "KRYOPTIC_CONF=" + os.DevNull, anybody: yes, user: yes},
		"Luna":                     {module: "luna", pin: "officer 1", soPIN: "partition owner", anybody: yes, user: yes},
		"Luna with an old version": {module: "luna", old: true, pin: "officer 1", soPIN: "partition owner", anybody: unknown, user: no, why: "RFC 5649"},
		"CloudHSM": {module: "cloudhsm", uri: "&initialised=yes",
			pin: "custodian:password", soPIN: "not for modules", anybody: unknown, user: yes},
		"nShield": {module: "cknfast", uri: "&initialised=yes", pin: "a softcard", soPIN: "a world's",
			setting: "CKNFAST_OVERRIDE_SECURITY_ASSURANCES=import", anybody: yes, user: yes},
		"nShield without imports": {module: "cknfast", uri: "&initialised=yes", pin: "a softcard", soPIN: "a world's", anybody: unknown, user: no,
			why: "CKNFAST_OVERRIDE_SECURITY_ASSURANCES"},
		"NetHSM": {module: "nethsm", pin: "an operator", soPIN: "12345678",
			setting: "P11NETHSM_CONFIG_FILE=" + os.DevNull, anybody: no, user: no, why: "wraps no keys"},
		"TPM 2":   {module: "tpm2", pin: "1234", soPIN: "12345678", anybody: no, user: no, why: "wraps no keys"},
		"YubiHSM": {module: yubiHSMModule, uri: "&initialised=yes", anybody: unknown, user: yes},
	} {
		t.Run(name, func(t *testing.T) {
			if name, value, is := strings.Cut(v.setting, "="); is {
				t.Setenv(name, value)
			}
			d := &desk{t, t.TempDir()}
			module, token := d.vendorsToken(v.module, v.pin, v.soPIN, v.uri, "a token")
			if v.old {
				if err := os.WriteFile(module+".old", nil, 0o600); err != nil {
					t.Fatal(err)
				}
			}
			says := func(said, can string, others ...string) {
				t.Helper()
				d.says(said, append(others, map[string]string{yes: "", no: v.why, unknown: "the test requires the PIN"}[can])...)
				if can == no {
					d.says(said, "can be used, but it", "for a cluster")
				}
			}
			list := d.nodectl(0, "device", "list", "--local", "--module", module)
			before, _, _ := strings.Cut(list, strings.TrimSuffix(token.uri, v.uri))
			if strings.HasSuffix(strings.TrimSpace(before), " no") != (v.anybody == no) {
				t.Errorf("the list does not say %s:\n%s", v.anybody, list)
			}
			says(d.nodectl(0, "device", "info", "--device", token.uri), v.anybody, "can be a member  "+v.anybody)
			says(d.nodectl(0, "device", "info", "--device", token.uri, "--pin-source", token.pin), v.user, "can be a member  "+v.user)
			says(d.nodectl(map[string]int{no: 1}[v.anybody], "device", "doctor", "--device", token.uri), v.anybody, "be a member's device")

			enrols := []string{"--scratch", "--out", d.dir + "/record", "--types", "aes-128"}
			if v.user == no {
				says(d.nodectl(1, token.inits("enroll", enrols...)...), no)
				says(d.nodectl(1, token.inits("init", "--present-pin-source", token.pin, "--yes", token.serial)...), no, "nothing on the device was changed")
				return
			}
			d.says(d.nodectl(0, token.inits("init", "--present-pin-source", token.pin, "--yes", token.serial)...), "is initialised for a DKEK of 1 share")
			d.says(d.nodectl(0, token.inits("enroll", enrols...)...), "1 of 1 key types can be restored")
			d.says(d.nodectl(0, "device", "info", "--device", token.uri, "--pin-source", token.pin), "ready", "KCV", "can be a member  yes")
		})
	}
}

// Only the user of some tokens can find out whether they can hold a DKEK. device init then logs in
// with the present PIN, and deletes nothing without it. A rejected PIN is sent once.
func TestInitOfATokenThatOnlyItsUserCanTry(t *testing.T) {
	const pin, soPIN = "officer 1", "partition owner"
	d := &desk{t, t.TempDir()}
	token := d.vendorTokens(vendorModule(t, "luna"), pin, soPIN, "", "a token")[0]
	init := func(code int, present string) string {
		t.Helper()
		return d.nodectl(code, "device", "init", "--device", token.uri, "--pin-source", d.file("next", "officer 2"),
			"--so-pin-source", token.soPIN, "--yes", token.serial, "--present-pin-source", present)
	}
	wrong := d.file("wrong", "officer 3")
	d.says(init(1, wrong), "wrong PIN")
	d.says(init(1, wrong), "was not sent again")
	d.says(d.nodectl(0, "device", "info", "--device", token.uri), "no backup")
	d.says(init(0, token.pin), "is initialised for a DKEK")
	d.nodectl(0, "device", "objects", "--device", token.uri, "--pin-source", d.file("next", "officer 2"))
}

// A rejected PIN of a token that its owner keeps is not sent again by the next command either.
func TestInitOfAnOwnersTokenSpendsOneTry(t *testing.T) {
	d := &desk{t, t.TempDir()}
	token := d.vendorTokens(vendorModule(t, "cloudhsm"), "custodian:password", "not for modules", "&initialised=yes", "a token")[0]
	wrong := d.file("wrong", "custodian:passwort")
	for _, command := range [][]string{
		{"init", "--yes", token.serial},
		{"enroll", "--scratch", "--out", d.dir + "/record"},
	} {
		for i, says := range []string{"wrong PIN", "was not sent again"} {
			if i == 0 && command[0] == "enroll" {
				continue // the first command has sent it
			}
			d.says(d.nodectl(1, append([]string{"device", command[0], "--device", token.uri, "--pin-source", wrong}, command[1:]...)...), says)
		}
	}
	d.says(d.nodectl(0, token.inits("init", "--yes", token.serial)...), "is initialised for a DKEK")
}

// An unfit PIN is refused with the limits of the token, and not with those of a card.
func TestFormOfATokensPIN(t *testing.T) {
	d := &desk{t, t.TempDir()}
	token := d.vendorTokens(vendorModule(t, "opencryptoki"), "12345678", "87654321", "", "a token")[0]
	said := d.nodectl(1, "device", "init", "--device", token.uri, "--pin-source", d.file("long", "123456789"),
		"--so-pin-source", token.soPIN, "--yes", token.serial)
	if d.says(said, "a PIN of this token has 4 to 8 characters", "nothing was sent"); strings.Contains(said, "to 15") {
		t.Errorf("it tells the limits of another device:\n%s", said)
	}
}
