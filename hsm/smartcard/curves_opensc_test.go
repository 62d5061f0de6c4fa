//go:build pkcs11 && linux

package smartcard_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"fmt"
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

// OpenSC generates and wraps a key on each generic curve, with its own domain parameters. This driver restores the
// key, and OpenSC then signs with it. sc-hsm-tool also loads a file that keyfile has written.
func TestGenericCurvesWithOpenSC(t *testing.T) {
	f, ctx := newFixture(t), t.Context()
	dir := f.Path("card")
	types := []hsm.KeyType{
		hsm.ECDSAP192, hsm.ECDSABrainpoolP256r1, hsm.ECDSABrainpoolP384r1, hsm.ECDSABrainpoolP512r1, hsm.ECDSASecp256k1,
	}
	pull := f.Plug(dir)
	f.Run("sc-hsm-tool", "--initialize", "--so-pin", soPIN, "--pin", pin, "--dkek-shares", "1", "--label", "estate")
	dkek().With(func(p []byte) { f.Run("opensc-tool", "-s", fmt.Sprintf("8052000020%x00", p)) })
	for i, keyType := range types {
		curve := keytypetest.OpenSSLName(keytype.ByName(keyType))
		f.PKCS11("--keypairgen", "--key-type", "EC:"+curve, "--id", fmt.Sprint(50+i), "--label", curve)
		f.Run("sc-hsm-tool", "--wrap-key", f.Path(string(keyType)), "--key-reference", fmt.Sprint(i+1), "--pin", pin)
	}
	pull()

	device, done := f.direct(dir)
	must(t, device.Login(ctx, text(pin)))
	objects, err := device.List(ctx)
	must(t, err)
	for i, keyType := range types {
		content, err := os.ReadFile(f.Path(string(keyType)))
		must(t, err)
		key, err := keyfile.Read(content)
		must(t, err)
		slot := objects[i].Slot
		must(t, device.Delete(ctx, slot))
		restored, err := device.Unwrap(ctx, slot, key.Blob, hsm.Attributes{Label: "again", Tag: []byte{0xAB}})
		must(t, err)
		if objects[i].Type != keyType || key.Type != keyType || !keytype.PublicKeysEqual(key.Public, restored.Public) {
			t.Errorf("%s: listed as %s, read as %s, restored as %s", keyType, objects[i].Type, key.Type, restored.Type)
		}
		content, err = keyfile.Write(*key, func(digest []byte) ([]byte, error) {
			return device.Sign(ctx, slot, digest, hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
		})
		must(t, err)
		must(t, os.WriteFile(f.Path(string(keyType)), content, 0o600))
	}
	done()

	defer f.Plug(dir)()
	digest := sha256.Sum256(nil)
	must(t, os.WriteFile(f.Path("digest"), digest[:], 0o600))
	for i, keyType := range types {
		f.PKCS11("--sign", "--id", fmt.Sprintf("%02xab", i+1), "-m", "ECDSA", "--signature-format", "openssl",
			"-i", f.Path("digest"), "-o", f.Path("signature"))
		signature, err := os.ReadFile(f.Path("signature"))
		must(t, err)
		if !ecdsa.VerifyASN1(objects[i].Public.(*ecdsa.PublicKey), digest[:], signature) {
			t.Errorf("%s: the signature of OpenSC is rejected", keyType)
		}
		f.Want(f.Run("sc-hsm-tool", "--unwrap-key", f.Path(string(keyType)), "--key-reference", fmt.Sprint(i+11),
			"--pin", pin), "successfully imported")
	}
}
