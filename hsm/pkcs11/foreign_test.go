//go:build pkcs11 && linux

package pkcs11_test

import (
	"crypto/sha256"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// writeObject puts a certificate or a data object on the token "a token", with a login or without.
func writeObject(t *testing.T, kind, label string, login ...string) {
	t.Helper()
	dir := t.TempDir()
	file := filepath.Join(dir, "object")
	if kind == "data" {
		must(t, os.WriteFile(file, []byte("somebody's"), 0o600))
	} else {
		run(t, "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=somebody",
			"-keyout", filepath.Join(dir, "key"), "-outform", "DER", "-out", file)
	}
	arguments := []string{"--module", softHSM, "--token-label", "a token", "--write-object", file, "--type", kind, "--label", label}
	run(t, "pkcs11-tool", append(arguments, login...)...)
}

func typesOf(objects []hsm.Object) map[string]hsm.KeyType {
	types := map[string]hsm.KeyType{}
	for _, o := range objects {
		types[o.Label] = o.Type
	}
	return types
}

// Every object of another program is listed, also if hsm has no name for its type. It can be deleted,
// and not used.
func TestObjectsWithoutAKeyType(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	tool(t, "--keygen", "--key-type", "GENERIC:40", "--id", "0d", "--label", "hmac")
	tool(t, "--keypairgen", "--key-type", "EC:secp192k1", "--id", "0e", "--label", "koblitz")
	tool(t, "--keypairgen", "--key-type", "rsa:1536", "--id", "0f", "--label", "short")
	tool(t, "--keypairgen", "--key-type", "rsa:2048", "--id", "10", "--label", "half")
	tool(t, "--delete-object", "--type", "privkey", "--id", "10")
	writeObject(t, "cert", "certificate", "--login", "--pin", pin)
	writeObject(t, "data", "data", "--login", "--pin", pin)
	objects, err := device.List(t.Context())
	must(t, err)
	want := map[string]hsm.KeyType{
		"a key": hsm.ECDSAP256, "hmac": "generic-secret-320", "koblitz": "ec-1.3.132.0.31", "short": "rsa-1536", "half": "public-key",
		"certificate": "certificate", "data": "data",
	}
	if types := typesOf(objects); len(objects) != len(want) || !maps.Equal(types, want) {
		t.Fatalf("listed are %v, want %v", types, want)
	}
	sum := sha256.Sum256(nil)
	for _, o := range objects[1:] {
		if len(o.Tag) != 0 {
			t.Errorf("%s has the tag %x", o.Label, o.Tag)
		}
		for _, options := range []hsm.SignOptions{{Scheme: hsm.ECDSA, Hash: 5}, {Scheme: hsm.PKCS1v15, Hash: 5}} {
			_, err := device.Sign(t.Context(), o.Slot, sum[:], options)
			wants(t, err, hsm.ErrUnsupported)
		}
		_, err = device.Wrap(t.Context(), o.Slot, "")
		wants(t, err, hsm.ErrUnsupported)
		must(t, device.Delete(t.Context(), o.Slot))
	}
	if left, err := device.List(t.Context()); err != nil || len(left) != 1 || left[0].Label != "a key" {
		t.Errorf("left are %+v, %v", left, err)
	}
	if listed := tool(t, "--list-objects"); strings.Contains(listed, "somebody") || strings.Contains(listed, "short") {
		t.Errorf("pkcs11-tool still lists\n%s", listed)
	}
}

// Objects of other programs are listed also while shares are missing, and on a token that has no user
// yet.
func TestOtherObjectsInEveryState(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	must(t, device.Initialise(t.Context(), hsm.InitOptions{Label: "a token", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	tool(t, "--keypairgen", "--key-type", "rsa:2048", "--id", "01", "--label", "theirs")
	must(t, device.Login(t.Context(), text(pin)))
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 1 || objects[0].Label != "theirs" {
		t.Errorf("while shares are missing: %+v, %v", objects, err)
	} else if id := objects[0].ID; string(id) != "\x01" {
		t.Errorf("the key has the ID %x, want 01", id)
	}
	must(t, device.Close())

	run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--init-token", "--label", "a token", "--so-pin", soPIN)
	device = open(t, pkcs11.Options{Token: "a token"})
	if _, err := device.List(t.Context()); !errors.Is(err, hsm.ErrNotInitialised) {
		t.Errorf("a blank token: %v", err)
	}
	writeObject(t, "cert", "theirs")
	objects, err := device.List(t.Context())
	if info, failed := device.Info(t.Context()); err != nil || failed != nil || info.State != hsm.Blank ||
		len(objects) != 1 || objects[0].Type != "certificate" {
		t.Fatalf("on a token without a user: %+v, %v; %+v, %v", objects, err, info, failed)
	}
	must(t, device.Delete(t.Context(), objects[0].Slot))
	if _, err := device.List(t.Context()); !errors.Is(err, hsm.ErrNotInitialised) {
		t.Errorf("after it was deleted: %v", err)
	}
}

func TestDeleteLeavesOtherPairWithSameID(t *testing.T) {
	newTokens(t, "a token")
	device := open(t, pkcs11.Options{Token: "a token"})
	prepare(t, device)
	for _, label := range []string{"deleted", "retained"} {
		tool(t, "--keypairgen", "--key-type", "EC:prime256v1", "--id", "0e", "--label", label)
	}
	objects, err := device.List(t.Context())
	must(t, err)
	for _, o := range objects {
		if o.Label == "deleted" {
			must(t, device.Delete(t.Context(), o.Slot))
		}
	}
	if listed := tool(t, "--list-objects", "--type", "pubkey"); strings.Contains(listed, "deleted") || !strings.Contains(listed, "retained") {
		t.Errorf("the public keys are\n%s", listed)
	}
}
