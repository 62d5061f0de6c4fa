//go:build pkcs11 && linux

package standalone_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

// pinFile writes a PIN to a file, and returns the source for a URI.
func pinFile(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "secret")
	check(os.WriteFile(path, []byte(text), 0o600))
	return "file:" + path
}

func TestSoftHSM(t *testing.T) {
	testtier.Programs(t, "softhsm2-util", "pkcs11-tool")
	module := hsmtest.SoftHSM(t, pin, soPIN, "first", "second", "owned", "used")
	parameters := "?module-path=" + module + "&pin-source=" + pinFile(t, pin)
	withSOPIN := parameters + "&so-pin-source=" + pinFile(t, soPIN)
	tool := func(label string, args ...string) string {
		args = append(args, "--module", module, "--token-label", label, "--login", "--pin", pin)
		return string(must(exec.Command("pkcs11-tool", args...).Output()))
	}
	for _, label := range []string{"owned", "used"} {
		tool(label, "--keygen", "--key-type", "AES:32", "--private", "--label", "foreign")
	}

	second := open(t, "pkcs11:token=second"+withSOPIN)
	checkBackupAndRestore(t, open(t, "pkcs11:token=first"+withSOPIN), second)
	check(second.Close())
	checkBackupAndRestore(t, openSoft(t), open(t, "pkcs11:token=owned"+parameters+"&initialised=yes"))

	// The label has survived, so the same URI still finds the token.
	reopened := open(t, "pkcs11:token=second"+parameters)
	check(reopened.Login(t.Context(), hsm.NewSecret([]byte(pin))))
	key := must(reopened.List(t.Context()))[0]
	checkSigns(t, reopened, key, key.Public)

	err := standalone.Provision(t.Context(), open(t, "pkcs11:token=used"+withSOPIN), newDKEK())
	if !errors.Is(err, hsm.ErrWrongState) {
		t.Errorf("provision of a token with another program's key: got %v, want ErrWrongState", err)
	}
	for _, label := range []string{"owned", "used"} {
		if !strings.Contains(tool(label, "--list-objects"), "foreign") {
			t.Errorf("token %s has lost another program's key", label)
		}
	}
}
