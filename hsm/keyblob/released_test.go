package keyblob_test

import (
	"bytes"
	"crypto/x509"
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A YubiHSM gets the same wrapping key and the same wrapped key as from a released version.
func TestReleasedYubiHSMBlobIsRead(t *testing.T) {
	files, err := filepath.Glob("../../testdata/released/*/files/yubihsm.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("no released version has one: %v", err)
	}
	for _, file := range files {
		var old struct{ DKEK, WrappingKey, Blob, Public, Wrapped []byte }
		content, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(content, &old)
		}
		if err != nil {
			t.Fatal(err)
		}
		blob, err := keyblob.ParseYubiHSMBlob(old.Blob)
		if err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		if public, _ := x509.MarshalPKIXPublicKey(blob.Public); !bytes.Equal(public, old.Public) ||
			!bytes.Equal(blob.Wrapped, old.Wrapped) || blob.Number != 258 {
			t.Errorf("%s: %+v", file, blob)
		}
		keys, err := keyblob.NewKeys(secret.Take(old.DKEK))
		if err != nil {
			t.Fatal(err)
		}
		keys.YubiHSMKey().With(func(key []byte) {
			if !bytes.Equal(key, old.WrappingKey) {
				t.Errorf("%s: another wrapping key", file)
			}
		})
	}
}
