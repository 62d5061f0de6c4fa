package smartcard_test

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// Certificates and data of other programs are listed, with a login and without, also while the card
// has no DKEK. They can be deleted, and are no keys.
func TestFilesOfOthersAreListed(t *testing.T) {
	card := newCard(t)
	device := open(t, card, smartcard.Options{})
	must(t, device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text(soPIN), PIN: text(pin), Shares: 1}))
	must(t, device.Login(t.Context(), text(pin)))
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	must(t, err)
	label := descriptionWithLabel
	for id, content := range map[int][]byte{
		0xCA01: certificate, 0xC801: label("an issuer"), 0xCF01: []byte("notes"), 0xC901: label("notes"), 0xCD02: []byte("secrets"),
		0xCE07: certificate,    // without a key
		0xCE08: {}, 0xC408: {}, // left by a key that was deleted
	} {
		card.write(t, id, content)
	}
	want := map[hsm.Slot]hsm.Object{
		0xCA01: {Type: "certificate", Attributes: hsm.Attributes{Label: "an issuer"}}, 0xCF01: {Type: "data", Attributes: hsm.Attributes{Label: "notes"}},
		0xCD02: {Type: "data"}, 0xCE07: {Type: "certificate"},
	}
	for name, list := range map[string]func() ([]hsm.Object, error){
		"List": func() ([]hsm.Object, error) { return device.List(t.Context()) },
		"Peek": func() ([]hsm.Object, error) { return device.Peek(t.Context()) },
	} {
		objects, err := list()
		if err != nil || len(objects) != len(want) {
			t.Fatalf("%s: %+v, %v", name, objects, err)
		}
		for _, o := range objects {
			if w := want[o.Slot]; o.Type != w.Type || o.Label != w.Label || len(o.Tag) > 0 || o.Public != nil {
				t.Errorf("%s: %+v, want %+v", name, o, w)
			}
		}
	}
	for slot := range want {
		if _, err := device.Wrap(t.Context(), slot, ""); !errors.Is(err, hsm.ErrNoKey) && !errors.Is(err, hsm.ErrSharesMissing) {
			t.Errorf("wrap %X: %v", slot, err)
		}
		if _, err := device.CMAC(t.Context(), slot, nil); !errors.Is(err, hsm.ErrNoKey) {
			t.Errorf("use %X: %v", slot, err)
		}
		must(t, device.Delete(t.Context(), slot))
		if err := device.Delete(t.Context(), slot); !errors.Is(err, hsm.ErrNoKey) {
			t.Errorf("delete %X again: %v", slot, err)
		}
	}
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 0 {
		t.Errorf("left are %+v, %v", objects, err)
	}
	if err := device.Delete(t.Context(), 0x2F02); !errors.Is(err, hsm.ErrNoKey) {
		t.Errorf("delete the card's own file: %v", err)
	}
}

func descriptionWithLabel(label string) []byte {
	common := append([]byte{0x0C, byte(len(label))}, label...)
	common = append([]byte{0x30, byte(len(common))}, common...)
	return append([]byte{0x30, byte(len(common))}, common...)
}

func TestObjectsAreFoundByTheirDescriptions(t *testing.T) {
	card := newCardWith(t, applet.Quirks{HidesContents: true})
	device := ready(t, card, smartcard.Options{})
	for id, label := range map[int]string{0xC801: "issuer", 0xC901: "notes", 0xC902: "secrets", 0xC803: "left over"} {
		card.write(t, id, descriptionWithLabel(label))
	}
	for _, id := range []int{0xCA01, 0xCF01, 0xCD01, 0xCD02} {
		card.write(t, id, []byte("content"))
	}
	want := func(list func(context.Context) ([]hsm.Object, error), names ...string) {
		t.Helper()
		objects, err := list(t.Context())
		var got []string
		for _, o := range objects {
			got = append(got, fmt.Sprintf("%X %s %s", o.Slot, o.Type, o.Label))
		}
		if err != nil || !slices.Equal(got, names) {
			t.Fatalf("got %q, %v, want %q", got, err, names)
		}
	}
	want(device.List, "CA01 certificate issuer", "CD01 data notes", "CD02 data secrets", "CF01 data notes")
	must(t, device.Delete(t.Context(), 0xCF01)) // its description also reveals CD01
	must(t, device.Delete(t.Context(), 0xCA01))
	want(device.List, "CD01 data notes", "CD02 data secrets")
	must(t, device.Close())
	card.Reset()
	want(open(t, card, smartcard.Options{}).Peek, "CD01 data notes", "CD02 data secrets")
}

func TestTheCertificateOfAKeyIsListedAndDeleted(t *testing.T) {
	for _, quirks := range []applet.Quirks{{}, {HidesContents: true}} {
		ctx, card := t.Context(), newCardWith(t, quirks)
		device := ready(t, card, smartcard.Options{})
		key, err := device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "web"})
		must(t, err)
		wants(t, device.Delete(ctx, 0xCE01), hsm.ErrNoKey) // the file holds the card's attestation

		issuer, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		must(t, err)
		template := &x509.Certificate{SerialNumber: big.NewInt(1)}
		certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public, issuer)
		must(t, err)
		card.write(t, 0xCE01, certificate)
		for _, list := range []func(context.Context) ([]hsm.Object, error){device.List, device.Peek} {
			objects, err := list(ctx)
			must(t, err)
			if c := objects[0].Certificate; len(objects) != 1 || c == nil || c.Slot != 0xCE01 || !bytes.Equal(c.DER, certificate) {
				t.Fatalf("%+v: %+v", quirks, objects)
			}
		}

		must(t, device.Delete(ctx, 0xCE01))
		objects, err := device.List(ctx)
		if err != nil || len(objects) != 1 || objects[0].Certificate != nil || !key.Public.(*ecdsa.PublicKey).Equal(objects[0].Public) {
			t.Errorf("%+v, after the deletion: %+v, %v", quirks, objects, err)
		}
	}
}
