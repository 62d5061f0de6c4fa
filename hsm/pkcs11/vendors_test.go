//go:build pkcs11 && linux

package pkcs11_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// modules has the content of each module that was compiled, by name. The tests are not parallel.
var modules = map[string][]byte{}

// built compiles a module of testdata once, and returns the path of a copy that only this test uses.
func built(t testing.TB, name string) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), name+".so")
	if content, ok := modules[name]; ok {
		must(t, os.WriteFile(path, content, 0o700))
		return path
	}
	headers := strings.TrimSpace(run(t, "go", "list", "-m", "-f", "{{.Dir}}", "github.com/miekg/pkcs11"))
	run(t, "gcc", "-shared", "-fPIC", "-I", headers, "-o", path, "testdata/"+name+".c", "-ldl")
	content, err := os.ReadFile(path)
	must(t, err)
	modules[name] = content
	return path
}

// A module finds its settings by the variables that its vendor documents, and by those that the
// operator names.
func TestModulesFindTheirSettings(t *testing.T) {
	newTokens(t, "a token")
	settings := filepath.Join(t.TempDir(), "settings")
	must(t, os.WriteFile(settings, []byte("password: env:HSM_PASSWORD"), 0o600))
	t.Setenv("KRYOPTIC_CONF", settings)
	t.Setenv("P11NETHSM_CONFIG_FILE", settings)
	t.Setenv("HSM_PASSWORD", pin)
	open(t, pkcs11.Options{Module: built(t, "kryoptic")})
	module := built(t, "nethsm")
	_, err := pkcs11.Open(t.Context(), pkcs11.Options{Module: module})
	wants(t, err, pkcs11.ErrModule)
	open(t, pkcs11.Options{Module: module, Environment: []string{"HSM_PASSWORD"}})
}

// A token without a serial is found by its label and slot. An initialisation keeps the token's
// own label, but Info reports the label that the host has given.
func TestTokenWithoutASerial(t *testing.T) {
	const pin, soPIN = "1234", "87654321"
	newTokensWithPINs(t, pin, soPIN, "one", "two")
	module := built(t, "opencryptoki")
	found, err := pkcs11.List(t.Context(), module)
	must(t, err)
	if len(found) != 3 || found[0].Serial != fmt.Sprintf("%s@%d", found[0].Token, found[0].Slot) || found[2].Serial != "" {
		t.Fatalf("%+v", found)
	}
	device := open(t, pkcs11.Options{Module: module, Serial: found[0].Serial})
	must(t, device.Login(t.Context(), text(pin)))
	must(t, device.Initialise(t.Context(), hsm.InitOptions{Label: "node 1", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Close())
	device = open(t, pkcs11.Options{Module: module, Serial: found[0].Serial})
	info, err := device.Info(t.Context())
	if err != nil || info.Serial != found[0].Serial || info.Label != "node 1" || info.State != hsm.SharesMissing {
		t.Errorf("%+v, %v", info, err)
	}
	slot := found[2].Slot
	_, err = pkcs11.Open(t.Context(), pkcs11.Options{Module: module, SlotID: &slot})
	wants(t, err, pkcs11.ErrNoSerial)
}

// Nothing is encrypted under a nonce of zeros: a token that refuses the host's nonce must choose
// one itself.
func TestTokenThatChoosesNoNonce(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	_, err := device.Generate(t.Context(), 2, hsm.AES256, hsm.Attributes{})
	must(t, err)
	module.at(t, "C_EncryptInit", "return 71") // mechanism parameter invalid
	sealed, err := device.Seal(t.Context(), 2, []byte("a text"), nil)
	if wants(t, err, hsm.ErrUnsupported); len(sealed) != 0 {
		t.Errorf("it returned %x", sealed)
	}
}

// A PIN that the SO has set may be good for a login only. Then every call says what to do.
func TestExpiredPIN(t *testing.T) {
	const pin, next = "officer 1", "officer 2"
	newTokensWithPINs(t, pin, soPIN, "a token")
	device := open(t, pkcs11.Options{Module: built(t, "luna")})
	must(t, device.UnblockPIN(t.Context(), text(soPIN), text(pin)))
	must(t, device.Login(t.Context(), text(pin)))
	_, err := device.List(t.Context())
	if wants(t, err, hsm.ErrWrongState); err != nil && !strings.Contains(err.Error(), "the PIN has expired: change it") {
		t.Errorf("%v", err)
	}
	must(t, device.ChangePIN(t.Context(), text(pin), text(next)))
	_, err = device.List(t.Context())
	must(t, err)
}

// A module that runs out of memory says nothing about the blob or the disk.
func TestLackOfMemoryIsNoDamagedBlob(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	blob, err := device.Wrap(t.Context(), 1, "")
	must(t, err)
	module.at(t, "C_UnwrapKey", "return 2")
	_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
	if err == nil || errors.Is(err, hsm.ErrBadBlob) || errors.Is(err, hsm.ErrStorage) {
		t.Errorf("Unwrap: %v", err)
	}
}
