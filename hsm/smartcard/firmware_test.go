package smartcard_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

const insGenerateAES = 0x48

// Firmware 3.1 and 3.2 makes AES keys that can be guessed. The driver never asks for one, and an
// enrolment does not list them as made there. AES keys from elsewhere are held, and all others made.
func TestWeakAESKeysAreNotMade(t *testing.T) {
	for firmware, weak := range map[string]bool{"3.1": true, "3.2": true, "3.3": false, "3.5": false, "4.0": false} {
		card := newCardWith(t, applet.Quirks{Firmware: firmware})
		device := ready(t, card, smartcard.Options{})
		asked := card.counter(t, insGenerateAES, smartcard.DefaultBuffer)
		for _, keyType := range []hsm.KeyType{hsm.AES128, hsm.AES192, hsm.AES256} {
			_, err := device.Generate(t.Context(), 1, keyType, hsm.Attributes{})
			if weak && (!errors.Is(err, hsm.ErrUnsupported) || !strings.Contains(err.Error(), "can be guessed")) || !weak && err != nil {
				t.Errorf("firmware %s makes a key of type %s: %v", firmware, keyType, err)
			}
			if c := device.Capabilities(); !c.Supports(keyType) || c.Makes(keyType) == weak {
				t.Errorf("firmware %s and %s: %+v", firmware, keyType, c)
			}
			if err == nil {
				must(t, device.Delete(t.Context(), 1))
			}
			blob, err := keysOf(t).Wrap(keyblob.AES{Key: make([]byte, keyType.Bits()/8)})
			must(t, err)
			object, err := device.Unwrap(t.Context(), 1, blob, hsm.Attributes{Type: keyType})
			if err != nil || object.Type != keyType {
				t.Errorf("firmware %s holds a key of type %s: %+v, %v", firmware, keyType, object, err)
			}
			must(t, device.Delete(t.Context(), 1))
		}
		results, err := enrol.Probe(t.Context(), device, []hsm.KeyType{hsm.AES256, hsm.ECDSAP256}, nil)
		must(t, err)
		if results[0].Back == weak || results[1].Back == (firmware == "3.1") {
			t.Errorf("firmware %s: %+v", firmware, results)
		}
		if (*asked == 0) != weak {
			t.Errorf("firmware %s was asked for an AES key %d times", firmware, *asked)
		}
		if text := smartcard.Weakness(device.Firmware()); (text != "") != weak || weak && !strings.Contains(text, firmware) {
			t.Errorf("the weakness of firmware %s is %q", firmware, text)
		}
	}
}

// Firmware 3.1 takes back no RSA or EC key that has an algorithm list, so there are no such types.
func TestNoPairsInFirmware31(t *testing.T) {
	card := newCardWith(t, applet.Quirks{Firmware: "3.1"})
	device := ready(t, card, smartcard.Options{})
	if types := device.Capabilities().Types; !slices.Equal(types, []hsm.KeyType{hsm.AES128, hsm.AES192, hsm.AES256}) {
		t.Errorf("it holds %v", types)
	}
	sent := card.counter(t, insGenerate, smartcard.DefaultBuffer)
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	if *sent != 0 || !strings.Contains(err.Error(), "firmware 3.1") {
		t.Errorf("sent %d times: %v", *sent, err)
	}
	donor := ready(t, newCard(t), smartcard.Options{})
	_, err = donor.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	blob, err := donor.Wrap(t.Context(), 1, "")
	must(t, err)
	unwrapped := card.counter(t, insUnwrap, smartcard.DefaultBuffer)
	_, err = device.Unwrap(t.Context(), 1, blob, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	if *unwrapped != 0 || !saysNotDone(err) {
		t.Errorf("sent %d times: %v", *unwrapped, err)
	}
}

func TestNoKeyIsGeneratedAfterClearDKEK(t *testing.T) {
	card := newCardWith(t, applet.Quirks{ClearsDKEK: true})
	device := ready(t, card, smartcard.Options{})
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	must(t, err)
	_, err = device.ClearDKEK(t.Context())
	must(t, err)
	sent := card.counter(t, insGenerate, smartcard.DefaultBuffer)
	_, err = device.Generate(t.Context(), 2, hsm.ECDSAP256, hsm.Attributes{})
	if !errors.Is(err, hsm.ErrSharesMissing) || *sent != 0 {
		t.Errorf("got %v after %d commands, want ErrSharesMissing after none", err, *sent)
	}
}

func TestACardWithoutAnEnrolmentNamesTheParameter(t *testing.T) {
	device := ready(t, newCard(t), smartcard.Options{Types: []hsm.KeyType{}})
	_, err := device.Generate(t.Context(), 1, hsm.ECDSAP256, hsm.Attributes{})
	if !errors.Is(err, hsm.ErrUnsupported) || !strings.Contains(hints.ForError(err), "enrolment=FILE") {
		t.Errorf("Generate: %v", err)
	}
}
