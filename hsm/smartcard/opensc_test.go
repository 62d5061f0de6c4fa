//go:build pkcs11 && linux

package smartcard_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testopensc"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// These tests check card and driver with OpenSC, over a pcscd of their own with the emulated
// card in its reader. They need root and Debian's opensc, opensc-pkcs11, pcscd and
// vsmartcard-vpcd, and fail if one of them is missing.

// fixture adds this driver to OpenSC's tools.
type fixture struct{ *testopensc.Tools }

func newFixture(t *testing.T) *fixture { return &fixture{testopensc.Start(t)} }

// direct opens the card in a folder with this driver, without a reader.
func (f *fixture) direct(dir string) (*smartcard.Device, func()) {
	f.T.Helper()
	card, err := applet.Open(applet.Options{Dir: dir})
	must(f.T, err)
	device, err := smartcard.Open(f.T.Context(), &emulated{Card: card}, smartcard.Options{})
	must(f.T, err)
	return device, func() {
		must(f.T, device.Close())
		must(f.T, card.Close())
	}
}

// OpenSC shows and uses the keys of this driver, and wrapped keys can be exchanged both ways.
func TestOpenSCSeesOurKeys(t *testing.T) {
	f := newFixture(t)
	dir := f.Path("card")
	made, serial := f.makeKeys(dir)
	pull := f.Plug(dir)
	f.Want(f.Run("pkcs11-tool", "--module", testopensc.Module, "-L"), "our token", serial)
	f.Want(f.Run("sc-hsm-tool"), "User PIN tries left  : 3", "SO-PIN tries left    : 15", "DKEK shares          : 1")
	dump := f.Run("pkcs15-tool", "-D")
	for slot, object := range made {
		if object.Public == nil {
			continue // OpenSC 0.23 shows no AES keys of this card
		}
		f.Want(dump, object.Label, fmt.Sprintf("ID             : %02xab%02x", int(slot), int(slot)))
	}
	for slot, object := range made {
		if object.Public != nil {
			f.verify(slot, object.Public)
		}
	}

	// One key is wrapped by sc-hsm-tool for this driver, another by this driver for
	// sc-hsm-tool.
	f.Run("sc-hsm-tool", "--wrap-key", f.Path("theirs.bin"), "--key-reference", "2", "--pin", pin)
	f.Run("sc-hsm-tool", "--unwrap-key", f.Path("ours.bin"), "--key-reference", "30", "--pin", pin)
	f.PKCS11("--delete-object", "--type", "privkey", "--id", "02ab02")
	pull()

	device, done := f.direct(dir)
	defer done()
	must(t, device.Login(t.Context(), text(pin)))
	content, err := os.ReadFile(f.Path("theirs.bin"))
	must(t, err)
	theirs, err := keyblob.ParseFile(content)
	must(t, err)
	object, err := device.Unwrap(t.Context(), 40, theirs.Blob, hsm.Attributes{})
	must(t, err)
	if !keytype.PublicKeysEqual(object.Public, made[2].Public) {
		t.Error("another key came out of sc-hsm-tool's file")
	}
	objects, err := device.List(t.Context())
	must(t, err)
	slots := map[hsm.Slot]bool{}
	for _, o := range objects {
		slots[o.Slot] = true
	}
	if slots[2] || !slots[30] {
		t.Errorf("slots %v", slots)
	}
}

// makeKeys makes keys of every family with this driver. It adds unwrapped keys, whose public
// half was computed, and writes a wrapped key to a file.
func (f *fixture) makeKeys(dir string) (made map[hsm.Slot]hsm.Object, serial string) {
	t, ctx := f.T, f.T.Context()
	t.Helper()
	device, done := f.direct(dir)
	defer done()
	must(t, device.Initialise(ctx, hsm.InitOptions{Label: "our token", SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Login(ctx, text(pin)))
	_, err := device.ImportShare(ctx, dkek())
	must(t, err)
	made = map[hsm.Slot]hsm.Object{}
	for slot, keyType := range map[hsm.Slot]hsm.KeyType{1: hsm.RSA1024, 2: hsm.ECDSAP256, 3: hsm.ECDSAP521, 4: hsm.AES256} {
		made[slot], err = device.Generate(ctx, slot, keyType, hsm.Attributes{Label: "key " + string(keyType), Tag: []byte{0xAB, byte(slot)}})
		must(t, err)
	}
	for _, slot := range []hsm.Slot{1, 2} {
		blob, err := device.Wrap(ctx, slot, "")
		must(t, err)
		made[slot+10], err = device.Unwrap(ctx, slot+10, blob, hsm.Attributes{Label: fmt.Sprint("again ", slot), Tag: []byte{0xAB, byte(slot + 10)}})
		must(t, err)
	}
	blob, err := device.Wrap(ctx, 3, "")
	must(t, err)
	file, err := (&keyblob.File{Blob: blob}).Bytes()
	must(t, err)
	must(t, os.WriteFile(f.Path("ours.bin"), file, 0o600))
	info, err := device.Info(ctx)
	must(t, err)
	return made, info.Serial
}

// verify signs with one of this driver's keys through OpenSC, and verifies the signature.
func (f *fixture) verify(slot hsm.Slot, public crypto.PublicKey) {
	f.T.Helper()
	message := []byte("signed by way of OpenSC")
	must(f.T, os.WriteFile(f.Path("message"), message, 0o600))
	digest := sha256.Sum256(message)
	id, out := fmt.Sprintf("%02xab%02x", int(slot), int(slot)), f.Path("signature")
	var err error
	switch p := public.(type) {
	case *rsa.PublicKey:
		f.PKCS11("--sign", "-m", "SHA256-RSA-PKCS", "--id", id, "-i", f.Path("message"), "-o", out)
		signature, _ := os.ReadFile(out)
		err = rsa.VerifyPKCS1v15(p, crypto.SHA256, digest[:], signature)
	case *ecdsa.PublicKey:
		f.PKCS11("--sign", "-m", "ECDSA-SHA256", "--signature-format", "openssl", "--id", id, "-i", f.Path("message"), "-o", out)
		signature, _ := os.ReadFile(out)
		if !ecdsa.VerifyASN1(p, digest[:], signature) {
			err = errors.New("the signature does not verify")
		}
	}
	if err != nil {
		f.T.Errorf("slot %d: %v", slot, err)
	}
}

// This driver shows and uses the keys of OpenSC.
func TestWeSeeOpenSCsKeys(t *testing.T) {
	f := newFixture(t)
	dir := f.Path("card")
	pull := f.Plug(dir)
	f.Run("sc-hsm-tool", "--initialize", "--so-pin", soPIN, "--pin", pin, "--dkek-shares", "1", "--label", "their token")
	f.Run("opensc-tool", "-s", "8052000020"+strings.Repeat("42", 32)+"00")
	f.PKCS11("--keypairgen", "--key-type", "rsa:1024", "--id", "10", "--label", "their rsa")
	f.PKCS11("--keypairgen", "--key-type", "EC:secp384r1", "--id", "20", "--label", "their ec")
	f.Run("pkcs11-tool", "--module", testopensc.Module, "--login", "--login-type", "so", "--so-pin", soPIN, "--init-pin", "--new-pin", "111111")
	f.Run("pkcs11-tool", "--module", testopensc.Module, "--login", "--pin", "111111", "--change-pin", "--new-pin", "2222222")
	if out, err := f.Try("pkcs11-tool", "--module", testopensc.Module, "--login", "--pin", pin, "-O"); err == nil {
		t.Errorf("the former PIN logs in:\n%s", out)
	}
	f.Want(f.Run("sc-hsm-tool"), "User PIN tries left  : 2")
	pull()

	device, done := f.direct(dir)
	defer done()
	info, err := device.Info(t.Context())
	if err != nil || info.Label != "their token" || info.State != hsm.Ready {
		t.Errorf("%+v, %v", info, err)
	}
	must(t, device.Login(t.Context(), text("2222222")))
	objects, err := device.List(t.Context())
	must(t, err)
	if len(objects) != 2 || objects[0].Type != hsm.RSA1024 || objects[0].Label != "their rsa" ||
		objects[1].Type != hsm.ECDSAP384 || objects[1].Label != "their ec" {
		t.Fatalf("%+v", objects)
	}
	digest := sha256.Sum256([]byte("x"))
	signature, err := device.Sign(t.Context(), objects[0].Slot, digest[:], hsm.SignOptions{Scheme: hsm.PSS, Hash: crypto.SHA256})
	must(t, err)
	must(t, rsa.VerifyPSS(objects[0].Public.(*rsa.PublicKey), crypto.SHA256, digest[:], signature, nil))
	if _, err := device.Wrap(t.Context(), objects[1].Slot, ""); err != nil {
		t.Error(err)
	}
}

// OpenSC's tool understands the card's refusals.
func TestRefusalsAsOpenSCHasThem(t *testing.T) {
	f := newFixture(t)
	f.Plug(f.Path("card"))
	f.Run("sc-hsm-tool", "--initialize", "--so-pin", soPIN, "--pin", pin)
	// The tool exits with 0, whatever the card answers.
	out, _ := f.Try("sc-hsm-tool", "--initialize", "--so-pin", "0000000000000000", "--pin", pin, "--dkek-shares", "1")
	f.Want(out, "PIN code or key incorrect")
	state := f.Run("sc-hsm-tool")
	f.Want(state, "SO-PIN tries left    : 14")
	if strings.Contains(state, "DKEK") { // nor an error about it
		t.Errorf("a card without shares has a DKEK:\n%s", state)
	}
}
