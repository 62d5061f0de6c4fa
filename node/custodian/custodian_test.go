package custodian_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestParseRef(t *testing.T) {
	for text, want := range map[string]uint32{"db/tables": 0, "db/tables@1": 1, "a@4294967295": 4294967295} {
		name, version, err := custodian.ParseRef(text)
		if err != nil || version != want || version != 0 && custodian.Ref(name, version) != text {
			t.Errorf("%s: %q, %d, %v", text, name, version, err)
		}
	}
	for _, text := range []string{"a@", "a@0", "a@01", "a@+1", "a@x", "a@1@2", "a@4294967296"} {
		if name, version, err := custodian.ParseRef(text); err == nil {
			t.Errorf("%q was read as %q, version %d", text, name, version)
		}
	}
}

// A custodian from a client of a real cluster can do all that a Custodian must.
func TestFromClient(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	backend := custodian.FromClient(nodetest.Start(t, 1).Client())
	for _, spec := range []api.KeyCreateRequest{{Name: "a/ec", Type: "ecdsa-p256"}, {Name: "a/rsa", Type: "rsa-2048"}, {Name: "b/aes", Type: "aes-256"}} {
		if _, err := backend.CreateKey(ctx, spec); err != nil {
			t.Fatal(err)
		}
	}
	var names []string
	for key, err := range backend.Keys(ctx, "a/") {
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, key.Name)
	}
	if !slices.Equal(names, []string{"a/ec", "a/rsa"}) {
		t.Errorf("keys: %v", names)
	}
	key, err := backend.RotateKey(ctx, "a/ec")
	if err != nil {
		t.Fatal(err)
	}
	digest := sha256.Sum256([]byte("text"))
	for _, ref := range []string{"a/ec", "a/ec@1", "a/ec@2", "a/ec@2"} {
		signature, err := backend.Sign(ctx, ref, digest[:], crypto.SHA256)
		if err != nil {
			t.Fatal(err)
		}
		_, number, _ := custodian.ParseRef(ref)
		version, ok := custodian.Version(key, number)
		public, err := x509.ParsePKIXPublicKey(version.Public)
		if !ok || err != nil || !ecdsa.VerifyASN1(public.(*ecdsa.PublicKey), digest[:], signature) {
			t.Errorf("%s: version %d, %v, or another version signed", ref, version.Number, err)
		}
	}
	if key, err = backend.Key(ctx, "a/rsa"); err != nil {
		t.Fatal(err)
	}
	public, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	if err != nil {
		t.Fatal(err)
	}
	sealed, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, public.(*rsa.PublicKey), []byte("secret"), nil)
	if err != nil {
		t.Fatal(err)
	}
	if plain, err := backend.DecryptRSA(ctx, "a/rsa", sealed, &rsa.OAEPOptions{Hash: crypto.SHA256}); err != nil || string(plain) != "secret" {
		t.Errorf("RSA: %q, %v", plain, err)
	}
	encrypted, err := backend.Encrypt(ctx, "b/aes", []byte("secret"), []byte("row"))
	if err != nil {
		t.Fatal(err)
	}
	if plain, err := backend.Decrypt(ctx, custodian.Ref("b/aes", encrypted.Version), encrypted.Ciphertext, []byte("row")); err != nil ||
		string(plain) != "secret" {
		t.Errorf("AES: %q, %v", plain, err)
	}
}

func TestIsKeyNameAgreesWithTheState(t *testing.T) {
	for _, name := range []string{"", "a", "A", "t/KEK_1", "aB@1", "a\u212a", "a\u0130", "a" + strings.Repeat("B", 128)} {
		if got := custodian.IsKeyName(name); got != (fsm.ValidateKeyName(name) == nil) {
			t.Errorf("%q is valid: %v", name, got)
		}
	}
}
