//go:build pkcs11 && linux

package pkcs11_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// newQuirkyToken creates a token, and returns a module for it that has a quirk of testdata/quirks.c.
func newQuirkyToken(t *testing.T, quirk string) (module string) {
	newTokens(t, "a token")
	module = built(t, "quirks")
	must(t, os.WriteFile(module+"."+quirk, nil, 0o600))
	return module
}

// loadDKEK initialises a token, logs in, and imports the tests' DKEK.
func loadDKEK(t *testing.T, device hsm.Device) {
	t.Helper()
	must(t, device.Initialise(t.Context(), initOptions()))
	must(t, device.Login(t.Context(), text(pin)))
	_, err := device.ImportShare(t.Context(), dkek())
	must(t, err)
}

// wrapInSoftware returns the blob that a software device with the tests' DKEK writes for tokens.
func wrapInSoftware(t *testing.T, key keyblob.PrivateKey) []byte {
	t.Helper()
	keys, err := keyblob.NewKeys(dkek())
	must(t, err)
	defer keys.Wipe()
	blob, err := keys.WrapForToken(key)
	must(t, err)
	return blob
}

// A token that cannot exchange a type's backups with other devices does not offer it, even if it was enrolled for it.
func TestTypeWhoseBackupStaysInTheToken(t *testing.T) {
	for _, quirk := range []string{"writes", "reads"} {
		t.Run(quirk, func(t *testing.T) {
			enrolled := []hsm.KeyType{hsm.ECDSAP256, hsm.AES256}
			device := open(t, pkcs11.Options{Module: newQuirkyToken(t, quirk), Types: enrolled})
			loadDKEK(t, device)
			if device.Capabilities().Supports(hsm.ECDSAP256) {
				t.Error("the type is offered")
			}
			_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
			wants(t, err, hsm.ErrUnsupported)
			private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
			must(t, err)
			_, err = device.Unwrap(t.Context(), 1, wrapInSoftware(t, keyblob.EC{Key: private}), hsm.Attributes{})
			wants(t, err, hsm.ErrUnsupported)
			_, err = device.Generate(t.Context(), 1, hsm.AES256, hsm.Attributes{})
			must(t, err)
			err = device.TryDKEK(t.Context())
			if wants(t, err, hsm.ErrUnsupported); !strings.Contains(fmt.Sprint(err), "backup of the key") {
				t.Errorf("the trial does not give the reason: %v", err)
			}
		})
	}
}

// Opening a scratch token and logging in must be quick, so they test no type. A generation still does.
func TestDeferredTestsRunOnlyBeforeAGeneration(t *testing.T) {
	device := openWithAllTypes(t, pkcs11.Options{Module: newQuirkyToken(t, "writes"), DeferTests: true})
	loadDKEK(t, device)
	if c := device.Capabilities(); !c.Supports(hsm.ECDSAP256) || !c.Supports(hsm.ECDSASecp256k1) {
		t.Errorf("a type was tested, and the token offers only %v", c.Types)
	}
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
}

// A token that holds a key of a failing type still uses and restores it, but generates no other.
func TestKeyOfAFailingTypeStaysUsable(t *testing.T) {
	newTokens(t, "a token")
	options := pkcs11.Options{Module: built(t, "quirks"), Types: []hsm.KeyType{hsm.ECDSAP256, hsm.ECDSAP384}}
	device := open(t, options)
	prepare(t, device)
	must(t, device.Close())

	must(t, os.WriteFile(options.Module+".writes", nil, 0o600))
	device, ctx := open(t, options), t.Context()
	must(t, device.Login(ctx, text(pin)))
	if c := device.Capabilities(); !c.Supports(hsm.ECDSAP256) || c.Supports(hsm.ECDSAP384) {
		t.Errorf("the token offers %v", c.Types)
	}
	blob, err := device.Wrap(ctx, 1, "")
	must(t, err)
	_, err = device.Unwrap(ctx, 2, blob, hsm.Attributes{})
	must(t, err)
	_, err = device.Sign(ctx, 1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	must(t, err)
	_, err = device.Generate(ctx, 3, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)

	// The token is erased, and a generation repeats the test before the key has been loaded again.
	loadDKEK(t, device)
	_, err = device.Generate(ctx, 3, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	_, err = device.Unwrap(ctx, 1, blob, hsm.Attributes{})
	must(t, err)
}

// loadECKey checks that device offers P-256, and loads and uses another device's key.
func loadECKey(t *testing.T, device hsm.Device) {
	t.Helper()
	if !device.Capabilities().Supports(hsm.ECDSAP256) {
		t.Error("the type is not offered")
	}
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	_, err = device.Unwrap(t.Context(), 1, wrapInSoftware(t, keyblob.EC{Key: private}), hsm.Attributes{})
	must(t, err)
	_, err = device.Sign(t.Context(), 1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	must(t, err)
}

// An empty token, such as a replacement, loads a cluster's signing keys even if it has no ECDH.
func TestEmptyTokenLoadsKeysOfATypeWithAFailingOperation(t *testing.T) {
	device := open(t, pkcs11.Options{Module: newQuirkyToken(t, "ecdh"), Types: []hsm.KeyType{hsm.ECDSAP256}})
	loadDKEK(t, device)
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	loadECKey(t, device)
}

func TestTransientErrorDoesNotWithdrawAType(t *testing.T) {
	for _, quirk := range []string{"once", "busy"} {
		t.Run(quirk, func(t *testing.T) {
			newTokens(t, "a token")
			options := pkcs11.Options{Module: built(t, "quirks"), Types: []hsm.KeyType{hsm.ECDSAP256}}
			device := open(t, options)
			loadDKEK(t, device)
			must(t, device.Close())

			must(t, os.WriteFile(options.Module+"."+quirk, nil, 0o600))
			device = open(t, options)
			must(t, device.Login(t.Context(), text(pin)))
			must(t, os.Remove(options.Module+"."+quirk))
			loadECKey(t, device)
			_, err := device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{})
			must(t, err)
		})
	}
}

// The test of a type that needs a short template must not leave the usages of other keys to the token's defaults.
func TestTypeTestKeepsFullTemplates(t *testing.T) {
	newTokens(t, "a token")
	options := pkcs11.Options{Module: built(t, "quirks"), Types: []hsm.KeyType{hsm.ECDSAP256, hsm.HMAC256}}
	device := open(t, options)
	loadDKEK(t, device)
	must(t, device.Close())

	must(t, os.WriteFile(options.Module+".usages", nil, 0o600))
	device = open(t, options)
	must(t, device.Login(t.Context(), text(pin)))
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
}

func TestTokenWhoseRawRSADoesNotDecrypt(t *testing.T) {
	device, ctx := open(t, pkcs11.Options{Module: newQuirkyToken(t, "raw"), Types: []hsm.KeyType{hsm.RSA1024}}), t.Context()
	loadDKEK(t, device)
	object, err := device.Generate(ctx, 1, hsm.RSA1024, hsm.Attributes{})
	must(t, err)
	ciphertext, err := rsa.EncryptOAEP(sha256.New(), rand.Reader, object.Public.(*rsa.PublicKey), []byte("secret"), nil)
	must(t, err)
	oaep := hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: crypto.SHA256}
	if plain, err := device.Decrypt(ctx, 1, ciphertext, oaep); err != nil || string(plain) != "secret" {
		t.Errorf("%q, %v", plain, err)
	}
	ciphertext[9] ^= 1
	_, err = device.Decrypt(ctx, 1, ciphertext, oaep)
	wants(t, err, hsm.ErrDecryption)
}

// The initialisation fails if it changes the serial, and its advice leads to a token that is found after a restart.
func TestTokenWhoseSerialChanges(t *testing.T) {
	options := pkcs11.Options{Module: newQuirkyToken(t, "serial"), Serial: "serial-0", Types: []hsm.KeyType{hsm.ECDSAP256}}
	err := open(t, options).Initialise(t.Context(), initOptions())
	if text := fmt.Sprint(err); !strings.Contains(text, "to serial-1") || !strings.Contains(text, "initialised=yes") {
		t.Fatalf("Initialise: %v", err)
	}
	options.Serial, options.Initialised = "serial-1", true
	device := open(t, options)
	prepare(t, device)
	must(t, device.Close())
	device = open(t, options)
	must(t, device.Login(t.Context(), text(pin)))
	_, err = device.Sign(t.Context(), 1, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	must(t, err)
}

func TestSerialWithLeadingNULs(t *testing.T) {
	module := newQuirkyToken(t, "nul")
	found, err := pkcs11.List(t.Context(), module)
	if err != nil || found[0].Serial != "01" {
		t.Fatalf("%+v, %v", found, err)
	}
	open(t, pkcs11.Options{Module: module, Serial: "01", Types: []hsm.KeyType{}})
}

// A ciphertext that exceeds a token's own limit is too large, so that a node forwards it. It is not damaged.
func TestCiphertextAboveATokensLimit(t *testing.T) {
	const pin = "my:12345"
	newTokensWithPINs(t, pin, soPIN, "a token")
	l := &tokenLife{T: t, pin: pin, soPIN: soPIN,
		options: pkcs11.Options{Module: built(t, "cloudhsm"), Initialised: true, Types: []hsm.KeyType{hsm.AES256}}}
	l.begin()
	l.makes(1, hsm.AES256)
	_, err := l.device.Seal(t.Context(), 1, make([]byte, 20_000), nil)
	wants(t, err, hsm.ErrTooLarge)
	_, err = l.device.Open(t.Context(), 1, make([]byte, 20_000), nil)
	wants(t, err, hsm.ErrTooLarge)
}
