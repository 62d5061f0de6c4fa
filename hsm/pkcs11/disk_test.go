//go:build pkcs11 && linux

package pkcs11_test

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// The files of a software token do not reveal the wrapping key without its PIN.
func TestTheFilesOfASoftwareTokenAreNotItsWrappingKey(t *testing.T) {
	for name, module := range map[string]string{"SoftHSM2": softHSM, "openCryptoki": built(t, "opencryptoki")} {
		t.Run(name, func(t *testing.T) {
			life := tokenLife{T: t, options: pkcs11.Options{Module: module}, pin: pin, soPIN: "24681357"}
			newTokensWithPINs(t, life.pin, life.soPIN, "a token")
			life.begin()
			searchFilesForWrappingKey(t)
		})
	}
}

// A software token that was taken for hardware when it got its DKEK has the wrapping key in its files.
func TestWrappingKeyInFilesIsAWeakness(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.disguise(t)
	prepare(t, open(t, pkcs11.Options{Module: module.path}))
	weakness := open(t, pkcs11.Options{Module: built(t, "opencryptoki")}).Weakness()
	if !strings.Contains(weakness, "wrapping key unencrypted") {
		t.Errorf("its weakness is %q", weakness)
	}
}

func searchFilesForWrappingKey(t *testing.T) {
	t.Helper()
	keys, err := keyblob.NewKeys(dkek())
	must(t, err)
	defer keys.Wipe()
	files := 0
	must(t, filepath.WalkDir(filepath.Dir(os.Getenv("SOFTHSM2_CONF")), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		files++
		keys.TokenKey().With(func(wrapping []byte) {
			if bytes.Contains(content, wrapping) {
				t.Errorf("%s has the wrapping key", filepath.Base(path))
			}
		})
		return err
	}))
	if files < 5 {
		t.Errorf("%d files were searched", files)
	}
}
