//go:build pkcs11 && linux

package smartcard_test

import (
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// exported writes files of keys from a software device, one for each type.
func (f *fixture) exported(types ...hsm.KeyType) map[hsm.KeyType]hsm.Object {
	t, ctx := f.T, f.T.Context()
	t.Helper()
	device := soft.NewMemory(soft.Options{})
	defer device.Close()
	must(t, device.Initialise(ctx, hsm.InitOptions{Label: "soft", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Login(ctx, text(pin)))
	_, err := device.ImportShare(ctx, dkek())
	must(t, err)
	made := map[hsm.KeyType]hsm.Object{}
	for i, keyType := range types {
		slot := hsm.Slot(i + 1)
		made[keyType], err = device.Generate(ctx, slot, keyType, hsm.Attributes{})
		must(t, err)
		blob, err := device.Wrap(ctx, slot, "")
		must(t, err)
		options := hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}
		if keyType.Family() == hsm.FamilyRSA {
			options.Scheme = hsm.PKCS1v15
		}
		key := keyfile.Key{Blob: blob, Type: keyType, Public: made[keyType].Public, Label: "out/" + string(keyType)}
		content, err := keyfile.Write(key, func(digest []byte) ([]byte, error) { return device.Sign(ctx, slot, digest, options) })
		must(t, err)
		must(t, os.WriteFile(f.Path(string(keyType)), content, 0o600))
	}
	return made
}

// A file that keyfile writes can be imported into a card with OpenSC's own tool. The card then
// shows it with its label and public key, and openssl verifies its signatures.
func TestOpenSCUnwrapsKeyFiles(t *testing.T) {
	f := newFixture(t)
	dir := f.Path("card")
	types := []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP384, hsm.ECDSAP521, hsm.AES128, hsm.AES256}
	made := f.exported(types...)
	pull := f.Plug(dir)
	f.Run("sc-hsm-tool", "--initialize", "--so-pin", soPIN, "--pin", pin, "--dkek-shares", "1", "--label", "estate")
	share := dkek()
	share.With(func(p []byte) { f.Run("opensc-tool", "-s", fmt.Sprintf("8052000020%x00", p)) })
	share.Wipe()
	for i, keyType := range types {
		out := f.Run("sc-hsm-tool", "--unwrap-key", f.Path(string(keyType)), "--key-reference", fmt.Sprint(i+1), "--pin", pin)
		f.Want(out, "successfully imported")
	}
	dump := f.Run("pkcs15-tool", "-D")
	message := []byte("signed by a key that came out")
	must(t, os.WriteFile(f.Path("message"), message, 0o600))
	for _, keyType := range types {
		if keyType.Symmetric() {
			continue // OpenSC 0.23 shows no AES keys of this card
		}
		label := "out/" + string(keyType)
		f.Want(dump, label)
		der, err := x509.MarshalPKIXPublicKey(made[keyType].Public)
		must(t, err)
		id := fmt.Sprintf("%x", sha256.Sum256(der))[:40]
		f.Want(dump, id)
		must(t, os.WriteFile(f.Path("public.pem"), pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}), 0o600))
		args := []string{"-m", "ECDSA-SHA256", "--signature-format", "openssl"}
		if keyType.Family() == hsm.FamilyRSA {
			args = []string{"-m", "SHA256-RSA-PKCS"}
		}
		f.PKCS11(append([]string{"--sign", "--id", id, "-i", f.Path("message"), "-o", f.Path("signature")}, args...)...)
		f.Want(f.Run("openssl", "dgst", "-sha256", "-verify", f.Path("public.pem"), "-signature", f.Path("signature"), f.Path("message")), "Verified OK")
	}
	pull()

	// This driver sees the same keys, with the same labels and public keys.
	device, done := f.direct(dir)
	defer done()
	must(t, device.Login(t.Context(), text(pin)))
	objects, err := device.List(t.Context())
	must(t, err)
	if len(objects) != len(types) {
		t.Errorf("%d objects", len(objects))
	}
	for i, o := range objects {
		if o.Type != types[i] || o.Label != "out/"+string(types[i]) || made[types[i]].Public != nil &&
			!keytype.PublicKeysEqual(o.Public, made[types[i]].Public) {
			t.Errorf("slot %d: %+v", o.Slot, o)
		}
	}
}

// keyfile reads from a file that sc-hsm-tool has wrapped which key is in it, whether
// sc-hsm-tool or this driver made the key.
func TestKeyFilesOfSCHSMTool(t *testing.T) {
	f := newFixture(t)
	dir := f.Path("card")
	made, _ := f.makeKeys(dir)
	pull := f.Plug(dir)
	f.PKCS11("--keypairgen", "--key-type", "rsa:2048", "--id", "50", "--label", "their rsa")
	f.PKCS11("--keypairgen", "--key-type", "EC:secp384r1", "--id", "60", "--label", "their ec")
	files := map[hsm.Slot][]byte{}
	for slot := hsm.Slot(1); slot <= 14; slot++ { // OpenSC uses the lowest free slots
		file := f.Path(fmt.Sprintf("wrapped-%d", slot))
		if _, err := f.Try("sc-hsm-tool", "--wrap-key", file, "--key-reference", fmt.Sprint(slot), "--pin", pin); err == nil {
			content, err := os.ReadFile(file)
			must(t, err)
			files[slot] = content
		}
	}
	pull()

	device, done := f.direct(dir)
	defer done()
	must(t, device.Login(t.Context(), text(pin)))
	objects, err := device.List(t.Context())
	must(t, err)
	if len(objects) != len(made)+2 {
		t.Errorf("%d objects", len(objects))
	}
	theirs := 0
	for _, object := range objects {
		key, err := keyfile.Read(files[object.Slot])
		must(t, err)
		if key.Type != object.Type || key.Label != object.Label || (object.Public == nil) != (key.Public == nil) ||
			object.Public != nil && !keytype.PublicKeysEqual(key.Public, object.Public) {
			t.Errorf("slot %d, %s %q: read %s %q", object.Slot, object.Type, object.Label, key.Type, key.Label)
		}
		if strings.HasPrefix(object.Label, "their") {
			theirs++
		}
		// A folder; keyfile's testdata was made with this.
		if keep := os.Getenv("KEYCUSTODIAN_KEEP"); keep != "" {
			must(t, os.WriteFile(fmt.Sprintf("%s/%s-%d.key", keep, object.Type, object.Slot), files[object.Slot], 0o600))
		}
	}
	if theirs != 2 {
		t.Errorf("%d objects are theirs", theirs)
	}
}
