//go:build pkcs11 && linux

package pkcs11_test

import (
	"bytes"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"strings"
	"testing"

	vendor "github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

// A token without raw RSA, AES-GCM and AES-CMAC gives the same results with its other
// mechanisms.
func TestTokenWithFewMechanisms(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.hide(t, vendor.CKM_RSA_X_509, vendor.CKM_AES_GCM, vendor.CKM_AES_CMAC)
	device := open(t, pkcs11.Options{Module: module.path})
	prepare(t, device)
	ctx := t.Context()
	private, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, err)
	_, err = device.Unwrap(ctx, 2, wrapInSoftware(t, keyblob.RSA{Key: private}), hsm.Attributes{})
	must(t, err)
	// SoftHSM's own OAEP has only SHA-1. No RSA key is therefore generated, but the one in the token remains usable.
	_, err = device.Generate(ctx, 3, hsm.RSA3072, hsm.Attributes{})
	if wants(t, err, hsm.ErrUnsupported); !device.Capabilities().Supports(hsm.RSA2048) {
		t.Error("the type of a key in the token is not offered")
	}
	public := &private.PublicKey
	signature, err := device.Sign(ctx, 2, digest, hsm.SignOptions{Scheme: hsm.PKCS1v15, Hash: crypto.SHA256})
	must(t, err)
	must(t, rsa.VerifyPKCS1v15(public, crypto.SHA256, digest, signature))
	signature, err = device.Sign(ctx, 2, digest, hsm.SignOptions{Scheme: hsm.PSS, Hash: crypto.SHA256})
	must(t, err)
	must(t, rsa.VerifyPSS(public, crypto.SHA256, digest, signature, &rsa.PSSOptions{SaltLength: 32}))
	_, err = device.Sign(ctx, 2, digest[:16], hsm.SignOptions{Scheme: hsm.PSS, Hash: crypto.MD5})
	wants(t, err, hsm.ErrUnsupported)
	sealed, err := rsa.EncryptOAEP(crypto.SHA1.New(), rand.Reader, public, []byte("secret"), nil)
	must(t, err)
	plain, err := device.Decrypt(ctx, 2, sealed, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: crypto.SHA1})
	if err != nil || string(plain) != "secret" {
		t.Errorf("OAEP: %q, %v", plain, err)
	}
	sealed[9] ^= 1
	_, err = device.Decrypt(ctx, 2, sealed, hsm.DecryptOptions{Scheme: hsm.OAEP, Hash: crypto.SHA1})
	wants(t, err, hsm.ErrDecryption)

	_, err = device.Generate(ctx, 3, hsm.AES256, hsm.Attributes{})
	must(t, err)
	blob, err := device.Wrap(ctx, 3, "")
	must(t, err)
	key, err := keyblob.Unwrap(dkek(), blob)
	must(t, err)
	block, err := aes.NewCipher(key.(keyblob.AES).Key)
	must(t, err)
	gcm, err := cipher.NewGCM(block)
	must(t, err)
	sealed, err = device.Seal(ctx, 3, []byte("secret"), []byte("more"))
	must(t, err)
	if plain, err := gcm.Open(nil, sealed[:12], sealed[12:], []byte("more")); err != nil || string(plain) != "secret" {
		t.Errorf("GCM: %q, %v", plain, err)
	}
	if plain, err := device.Open(ctx, 3, sealed, []byte("more")); err != nil || string(plain) != "secret" {
		t.Errorf("GCM: %q, %v", plain, err)
	}
	_, err = device.Open(ctx, 3, sealed, nil)
	wants(t, err, hsm.ErrDecryption)
	mac, err := device.CMAC(ctx, 3, []byte("a message"))
	if want := keyblob.CMAC(block, []byte("a message")); err != nil || !bytes.Equal(mac, want[:]) {
		t.Errorf("CMAC: %x, %v", mac, err)
	}
}

// A token that cannot wrap keys lists its keys and uses them. No key is made there.
func TestTokenThatWrapsNothing(t *testing.T) {
	newTokens(t, "a token")
	tool(t, "--keypairgen", "--key-type", "EC:prime256v1", "--label", "a stranger", "--id", "01")
	module := newTrouble(t)
	module.hide(t, vendor.CKM_AES_KEY_WRAP_PAD)
	device := open(t, pkcs11.Options{Module: module.path})
	ctx := t.Context()
	must(t, device.Login(ctx, text(pin)))
	objects, err := device.List(ctx)
	must(t, err)
	if len(objects) != 1 || len(device.Capabilities().Types) != 0 || device.Capabilities().Wraps() {
		t.Fatalf("%+v, %v", objects, device.Capabilities().Types)
	}
	_, err = device.Sign(ctx, objects[0].Slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	must(t, err)
	_, err = device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrWrapsNothing)
	if err != nil && strings.Contains(err.Error(), "smartcard-hsm:") {
		t.Errorf("the error has advice for a card: %v", err)
	}
	wants(t, device.Initialise(ctx, hsm.InitOptions{SOPIN: text(soPIN), PIN: text(pin), Shares: 1}), hsm.ErrWrapsNothing)
	if objects, err := device.List(ctx); err != nil || len(objects) != 1 {
		t.Errorf("a refused Initialise left %d keys of 1, %v", len(objects), err)
	}
}

// A token that does not protect a trusted wrapping key gets a private one, which wraps to the
// same bytes.
func TestTokenWithoutTrustedKeys(t *testing.T) {
	newTokens(t, "a token")
	module := newTrouble(t)
	module.disguise(t)
	device := open(t, pkcs11.Options{Module: module.path})
	must(t, device.Initialise(t.Context(), initOptions()))
	must(t, device.Login(t.Context(), text(pin))) // the first login tests the key types
	module.at(t, "C_UnwrapKey", "return 0")       // as if it unwrapped into a readable key
	fillToken(t, device)
	if !module.over() {
		t.Error("it was not tried")
	}
	ctx := t.Context()
	blob, err := device.Wrap(ctx, 1, "")
	must(t, err)
	key, err := keyblob.Unwrap(dkek(), blob)
	must(t, err)
	object, err := device.Unwrap(ctx, 2, blob, hsm.Attributes{})
	must(t, err)
	if !object.Public.(*ecdsa.PublicKey).Equal(key.Public()) {
		t.Error("another key came back")
	}
	listed := tool(t, "--list-objects", "--type", "secrkey")
	if !strings.Contains(listed, "keycustodian wrapping key") ||
		strings.Contains(run(t, "pkcs11-tool", "--module", softHSM, "--token-label", "a token", "--list-objects"), "wrapping key") {
		t.Errorf("the wrapping key is not private:\n%s", listed)
	}
}
