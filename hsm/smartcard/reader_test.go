package smartcard_test

import (
	"bytes"
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// A wrapped key that is too long for one command reaches the card through a file. No command is
// longer than the reader carries, and no chain is needed.
func TestLongBlobGoesThroughAFile(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxCommand: 500, NoChains: true})
	device := ready(t, card, smartcard.Options{Buffer: 500})
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, err)
	blob, err := keysOf(t).Wrap(keyblob.RSA{Key: key})
	must(t, err)
	sent := card.counter(t, insUnwrap, 500)
	object, err := device.Unwrap(t.Context(), 1, blob, hsm.Attributes{Label: "long"})
	if err != nil || !keytype.PublicKeysEqual(object.Public, &key.PublicKey) || *sent != 1 || len(blob) < 500 {
		t.Errorf("%+v, %v, sent %d times", object, err, *sent)
	}
	if list := card.Card.Transmit([]byte{0x80, 0x58, 0, 0, 0, 0, 0}); bytes.Contains(list, []byte{0x2F, 0x10}) {
		t.Errorf("the file is still there: %X", list)
	}
}

// If a reader carries too little to use an RSA key, the error says so, and the key does not stay.
func TestRSAKeyTooLargeForTheReader(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxCommand: 262, MaxAnswer: 499, NoChains: true})
	device := ready(t, card, smartcard.Options{Buffer: 262, Answer: 499})
	_, err := device.Generate(t.Context(), 1, hsm.RSA2048, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	if !strings.Contains(fmt.Sprint(err), "the reader") {
		t.Errorf("%v does not name the reader", err)
	}
	if list, err := device.List(t.Context()); err != nil || len(list) != 0 {
		t.Errorf("left in the card: %+v, %v", list, err)
	}
}

// If a reader cuts commands or answers and the driver does not know its limits, the error says where
// to name them.
func TestErrorsNameTheLimitsOfReaders(t *testing.T) {
	for name, c := range map[string]struct {
		quirks  applet.Quirks
		keyType hsm.KeyType
	}{
		"unwrap":   {applet.Quirks{MaxCommand: 262}, hsm.ECDSAP256},
		"wrap":     {applet.Quirks{MaxAnswer: 300}, hsm.ECDSAP256},
		"generate": {applet.Quirks{MaxCommand: 262, MaxAnswer: 300}, hsm.RSA2048},
	} {
		device := ready(t, newCardWith(t, c.quirks), smartcard.Options{})
		_, err := device.Generate(t.Context(), 1, c.keyType, hsm.Attributes{})
		if err == nil {
			var blob []byte
			if blob, err = device.Wrap(t.Context(), 1, ""); err == nil {
				_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{})
			}
		}
		if !strings.HasPrefix(fmt.Sprint(err), "hsm: "+name) || !strings.Contains(err.Error(), "max-command") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A command that is too long is not sent, and the card is not to blame.
func TestCommandTooLongForTheReader(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxCommand: 500, NoChains: true})
	device := ready(t, card, smartcard.Options{Buffer: 500})
	_, err := device.Generate(t.Context(), 1, hsm.AES256, hsm.Attributes{})
	must(t, err)
	sent := 0
	card.before = func([]byte) ([]byte, error) { sent++; return nil, nil }
	_, err = device.CMAC(t.Context(), 1, make([]byte, 1000))
	wants(t, err, hsm.ErrTooLarge)
	if sent != 0 {
		t.Errorf("%d commands were sent", sent)
	}
	_, err = device.CMAC(t.Context(), 1, make([]byte, device.Capabilities().MaxCMAC))
	must(t, err)
	if sent != 1 || device.Capabilities().MaxCMAC < 400 {
		t.Errorf("%d commands for a CMAC: the card was selected again", sent)
	}
}

// The driver does not know the limit of every reader. If the card refuses a long message, a shorter
// one may do.
func TestMessageCutByTheReader(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxCommand: 1014})
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.AES256, hsm.Attributes{})
	must(t, err)
	_, err = device.CMAC(t.Context(), 1, make([]byte, device.Capabilities().MaxCMAC))
	wants(t, err, hsm.ErrTooLarge)
	_, err = device.CMAC(t.Context(), 1, make([]byte, 1000))
	must(t, err)
}

// If the reader cuts the answer about a new key, the public half is computed.
func TestReaderCutsTheNewKey(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxAnswer: 300})
	device := ready(t, card, smartcard.Options{})
	object, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "cut"})
	must(t, err)
	list, err := device.List(t.Context())
	if err != nil || len(list) != 1 || object.Public == nil || !keytype.PublicKeysEqual(list[0].Public, object.Public) || list[0].Label != "cut" {
		t.Errorf("made %+v, listed %+v, %v", object, list, err)
	}
	_, err = device.Wrap(t.Context(), 1, "")
	if err == nil {
		t.Error("a wrapped key that was cut is accepted")
	}
}

// A reader may cut off the status word too. Files are then read in smaller pieces.
func TestReaderCutsTheStatus(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	object, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{Label: "cut"})
	must(t, err)
	cut := 0
	card.before = func(command []byte) ([]byte, error) {
		answer := card.Card.Transmit(command)
		if len(answer) > 300 {
			cut++
			answer = answer[:300]
		}
		return answer, nil
	}
	list, err := device.List(t.Context())
	if err != nil || len(list) != 1 || !keytype.PublicKeysEqual(list[0].Public, object.Public) || cut == 0 {
		t.Errorf("%+v, %v, cut %d times", list, err, cut)
	}
}

// A reader may cut a long list of objects, with a key at its end. No key is made in that slot:
// some cards would overwrite the old one.
func TestReaderCutsTheList(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 7, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	made := 0
	card.before = func(command []byte) ([]byte, error) {
		switch command[1] {
		case insGenerate:
			made++
		case 0x58: // 240 certificates in front of the key, which was cut off
			var list []byte
			for i := range 240 {
				list = append(list, 0xCA, byte(i))
			}
			return append(list, 0x90, 0), nil
		}
		return nil, nil
	}
	_, err = device.Generate(t.Context(), 7, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrTooLarge)
	if made != 0 {
		t.Error("a key was made in a used slot")
	}
	_, err = device.Generate(t.Context(), 8, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
}

// If the limit of the reader is known, the driver says what does not fit.
func TestKnownLimitOfAnswers(t *testing.T) {
	card := newCardWith(t, applet.Quirks{MaxAnswer: 300})
	device := ready(t, card, smartcard.Options{Answer: 300})
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	_, err = device.Wrap(t.Context(), 1, "")
	wants(t, err, hsm.ErrTooLarge)
	card.before = func(command []byte) ([]byte, error) {
		if command[1] != 0x58 {
			return nil, nil
		}
		return append(bytes.Repeat([]byte{0xCA, 1}, 149), 0x90, 0), nil
	}
	_, err = device.List(t.Context())
	wants(t, err, hsm.ErrTooLarge)
}
