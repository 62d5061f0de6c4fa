package smartcard_test

import (
	"bytes"
	"crypto/elliptic"
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// A card that replaces descriptions loses the tag of a key if it is pulled right after it has
// unwrapped that key. The key shows its public half, by which the host recognises it: only a host
// that has a backup of a key unwraps it.
func TestUnwrapPulledFromACardThatDescribes(t *testing.T) {
	donor := ready(t, newCard(t), smartcard.Options{})
	made, err := donor.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	blob, err := donor.Wrap(t.Context(), 1, "")
	must(t, err)
	left := 0
	for n, done := 1, false; !done; n++ {
		card := newCardWith(t, applet.Quirks{Describes: true})
		device := ready(t, card, smartcard.Options{})
		card.pullAt(n, true)
		_, err := device.Unwrap(t.Context(), 9, blob, hsm.Attributes{Label: "a key", Tag: []byte("request 17")})
		done = err == nil
		card.before = nil
		card.Reset()
		again := open(t, card, smartcard.Options{})
		must(t, again.Login(t.Context(), text(pin)))
		objects, err := again.List(t.Context())
		must(t, err)
		for _, o := range objects {
			if left++; !keytype.PublicKeysEqual(o.Public, made.Public) || o.Type != hsm.ECDSAP256 {
				t.Errorf("pulled at command %d, the card has %+v", n, o)
			}
		}
	}
	if left < 2 {
		t.Errorf("%d keys were left", left)
	}
}

// If another program has made a key in the slot since, that key keeps its own description.
func TestKeyOfAnotherProgramAfterAnInterruption(t *testing.T) {
	for _, keyType := range []hsm.KeyType{hsm.ECDSAP256, hsm.AES256} {
		card := newCardWith(t, applet.Quirks{Describes: true})
		device := ready(t, card, smartcard.Options{})
		card.before = func(command []byte) ([]byte, error) {
			if command[1] == insGenerate || command[1] == 0x48 {
				return nil, errPulled
			}
			return nil, nil
		}
		if _, err := device.Generate(t.Context(), 9, keyType, hsm.Attributes{Tag: []byte("request 17")}); !errors.Is(err, errPulled) {
			t.Fatal(err)
		}
		card.before = nil
		card.other(t, selectIt())
		card.other(t, verifyPIN(pin))
		if keyType.Symmetric() {
			card.other(t, []byte("\x00\x48\x09\xB2\x07\x91\x05\x10\x11\x18\x99\x92"))
		} else {
			data := cvc.Append([]byte{0x5F, 0x29, 1, 0}, 0x42, []byte("UTCA00001"))
			data = cvc.Append(cvc.Append(data, 0x7F49, cvc.RequestCurve(elliptic.P256())), 0x5F20, []byte("UTOTHER00001"))
			command := append([]byte{0, insGenerate, 9, 0, 0, byte(len(data) >> 8), byte(len(data))}, data...)
			card.other(t, append(command, 0, 0))
		}
		objects, err := device.List(t.Context())
		if err != nil || len(objects) != 1 || objects[0].Tag != nil || objects[0].Label != "CARD9" {
			t.Errorf("%s: %+v, %v", keyType, objects, err)
		}
	}
}

// The journal is for the first key of each kind, and for every key in a card that replaces
// descriptions. A data object of another program that has its name stays.
func TestJournal(t *testing.T) {
	writes := func(card *emulated, device hsm.Device, slot hsm.Slot) int {
		t.Helper()
		count := card.counter(t, insWrite, smartcard.DefaultBuffer)
		_, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{Label: "a key"})
		must(t, err)
		return *count
	}
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	if first, second := writes(card, device, 1), writes(card, device, 2); first != 2 || second != 1 {
		t.Errorf("%d and %d writes for a key", first, second)
	}
	card = newCardWith(t, applet.Quirks{Describes: true})
	device = ready(t, card, smartcard.Options{})
	if first, second := writes(card, device, 1), writes(card, device, 2); first != 3 || second != 3 {
		t.Errorf("%d and %d writes for a key in a card that describes", first, second)
	}
	if list := card.Card.Transmit([]byte{0x80, 0x58, 0, 0, 0, 0, 0}); bytes.Contains(list, []byte{0xCF, 0xFF}) {
		t.Errorf("the journal is still there: %X", list)
	}
	card.write(t, 0xCFFF, []byte("a file of its owner"))
	writes(card, device, 3)
	if got := card.Card.Transmit([]byte{0, 0xB1, 0xCF, 0xFF, 4, 0x54, 2, 0, 0, 19}); !bytes.HasPrefix(got, []byte("a file of its owner")) {
		t.Errorf("the file of another program is %q", got)
	}
}

// A card may keep its own description for good. An enrolment finds that out, since a host would not
// know its keys in such a card.
func TestEnrolmentFindsLostTags(t *testing.T) {
	types := []hsm.KeyType{hsm.ECDSAP256, hsm.AES256}
	for _, ignores := range []bool{false, true} {
		card := newCardWith(t, applet.Quirks{Describes: true})
		device := ready(t, card, smartcard.Options{})
		card.before = func(command []byte) ([]byte, error) {
			if ignores && command[1] == insWrite && command[2] == 0xC4 {
				return []byte{0x90, 0}, nil
			}
			return nil, nil
		}
		results, err := enrol.Probe(t.Context(), device, types, nil)
		must(t, err)
		for _, r := range results {
			if r.Back == ignores || ignores && r.Step != enrol.Listing {
				t.Errorf("ignores descriptions: %v: %+v", ignores, r)
			}
		}
		if objects, err := device.List(t.Context()); err != nil || len(objects) != 0 {
			t.Errorf("left: %+v, %v", objects, err)
		}
	}
}
