package plainkey

import (
	"bytes"
	"crypto/ed25519"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

func TestKeysOpenOnlyForTheirCeremonyAndType(t *testing.T) {
	to, err := dkek.NewRecipientKey(dkek.HybridSuite())
	first, firstErr := New(bytes.Repeat([]byte{1}, 32))
	second, secondErr := New(bytes.Repeat([]byte{2}, 32))
	sealed, sealErr := Seal(to.Public(), dkek.Hash{1}, []Key{first, second})
	if err := errors.Join(err, firstErr, secondErr, sealErr); err != nil {
		t.Fatal(err)
	}
	keys, err := Open(to, dkek.Hash{1}, sealed, hsm.AES256)
	if err != nil || len(keys) != 2 || keys[1].Source != second.Source || first.Source == second.Source {
		t.Errorf("%d keys, %v", len(keys), err)
	}
	if _, err := Open(to, dkek.Hash{2}, sealed, hsm.AES256); err == nil {
		t.Error("they open in another ceremony")
	}
	if _, err := Open(to, dkek.Hash{1}, sealed, hsm.AES128); err == nil {
		t.Error("they open as another type")
	}
	if shown := fmt.Sprintf("%v %#v", first, first); strings.Contains(shown, "1 1 1 1") || strings.Contains(shown, "0x1, 0x1, 0x1") {
		t.Error("a key can be printed")
	}
}

func TestAKeyWhoseHalvesDifferIsRefused(t *testing.T) {
	key := ed25519.NewKeyFromSeed(make([]byte, 32))
	key[63] ^= 1
	if _, err := New(key); err == nil {
		t.Error("accepted")
	}
}

func FuzzParse(f *testing.F) {
	f.Add(append([]byte{0, 16}, make([]byte, 16)...))
	f.Add(append([]byte("\x00\x30\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"), make([]byte, 32)...))
	f.Fuzz(func(t *testing.T, plain []byte) {
		for _, keyType := range []hsm.KeyType{hsm.AES128, hsm.Ed25519, hsm.ECDSAP256, hsm.RSA2048, "unknown"} {
			keys, err := parseKeys(plain, keyType)
			for _, k := range keys {
				if err == nil && k.Type != keyType {
					t.Errorf("a key of type %s among those of %s", k.Type, keyType)
				}
			}
		}
	})
}
