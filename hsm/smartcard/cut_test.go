package smartcard_test

import (
	"bytes"
	"errors"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

var errPulled = errors.New("the card was pulled")

// pullAt removes the card permanently at its n-th command from here, before or after the card
// executes it.
func (e *emulated) pullAt(n int, after bool) {
	e.before = func(command []byte) ([]byte, error) {
		if n--; n > 0 {
			return nil, nil
		}
		if n == 0 && after {
			e.Card.Transmit(command)
		}
		return nil, errPulled
	}
}

// If the card is removed at any command while a key is made or unwrapped, the card has either
// no key or a complete one with its tag. The operation can then be repeated.
func TestPulled(t *testing.T) {
	testtier.Long(t)
	describes := applet.Quirks{Describes: true}
	for _, c := range []struct {
		keyType hsm.KeyType
		options smartcard.Options
		quirks  applet.Quirks
	}{
		{hsm.ECDSAP256, smartcard.Options{}, applet.Quirks{}},
		{hsm.RSA1024, smartcard.Options{}, applet.Quirks{}},
		{hsm.AES256, smartcard.Options{}, applet.Quirks{}},
		{hsm.ECDSAP256, shortOnly, applet.Quirks{}}, {hsm.RSA1024, shortOnly, applet.Quirks{}},
		{hsm.ECDSAP256, smartcard.Options{}, describes}, {hsm.RSA1024, smartcard.Options{}, describes}, {hsm.AES256, smartcard.Options{}, describes},
	} {
		keyType := c.keyType
		donor := ready(t, newCard(t), smartcard.Options{})
		made, err := donor.Generate(t.Context(), 1, keyType, hsm.Attributes{})
		must(t, err)
		blob, err := donor.Wrap(t.Context(), 1, "")
		must(t, err)
		attributes := hsm.Attributes{Label: "a key", Tag: []byte("request 17")}
		acts := map[string]func(hsm.Device) (hsm.Object, error){
			"generate": func(d hsm.Device) (hsm.Object, error) { return d.Generate(t.Context(), 9, keyType, attributes) },
			"unwrap":   func(d hsm.Device) (hsm.Object, error) { return d.Unwrap(t.Context(), 9, blob, attributes) },
		}
		if c.quirks.Describes {
			delete(acts, "unwrap") // see TestUnwrapPulledFromACardThatDescribes
		}
		for name, act := range acts {
			t.Run(fmt.Sprintf("%s %s %v %v", name, keyType, c.options.Chains, c.quirks.Describes), func(t *testing.T) {
				done := false
				for n := 1; !done; n++ {
					for _, after := range []bool{false, true} {
						done = cut(t, newCardWith(t, c.quirks), c.options, n, after, act, func(public any) bool {
							return name == "generate" || keyType.Symmetric() || keytype.PublicKeysEqual(public, made.Public)
						})
					}
				}
			})
		}
	}
}

// cut calls act with the card removed at the n-th command, and reports whether act needed fewer
// commands.
func cut(t *testing.T, card *emulated, options smartcard.Options, n int, after bool,
	act func(hsm.Device) (hsm.Object, error), right func(public any) bool,
) bool {
	t.Helper()
	device := ready(t, card, options)
	card.pullAt(n, after)
	_, err := act(device)
	if err == nil {
		return true
	}
	var known *hsm.Error
	if errors.As(err, &known) || !errors.Is(err, errPulled) {
		t.Fatalf("pulled at command %d: %v", n, err)
	}
	card.before = nil
	card.Reset()
	again := open(t, card, options)
	must(t, again.Login(t.Context(), text(pin)))
	objects, err := again.List(t.Context())
	must(t, err)
	switch {
	case len(objects) > 1:
		t.Fatalf("%d keys", len(objects))
	case len(objects) == 1:
		o := objects[0]
		if o.Slot != 9 || o.Label != "a key" || !bytes.Equal(o.Tag, []byte("request 17")) || o.Type == "" || !right(o.Public) {
			t.Fatalf("pulled at command %d (after: %v), the card has %+v", n, after, o)
		}
		must(t, again.Delete(t.Context(), 9))
	}
	object, err := act(again)
	must(t, err)
	if !right(object.Public) {
		t.Fatalf("another key: %+v", object)
	}
	return false
}

// If power is lost after the k-th of t imports, the card reports how many shares are missing.
func TestPulledBetweenShares(t *testing.T) {
	const shares = 4
	for k := range shares {
		for _, after := range []bool{false, true} {
			card := newCard(t)
			device := open(t, card, smartcard.Options{})
			must(t, device.Initialise(t.Context(), hsm.InitOptions{SOPIN: text(soPIN), PIN: text(pin), Shares: shares}))
			must(t, device.Login(t.Context(), text(pin)))
			for range k {
				_, err := device.ImportShare(t.Context(), dkek())
				must(t, err)
			}
			imported := 0
			card.before = func(command []byte) ([]byte, error) {
				if command[1] != 0x52 || len(command) < 32 {
					return nil, nil
				}
				if imported++; after {
					card.Card.Transmit(command)
				}
				return nil, errPulled
			}
			if _, err := device.ImportShare(t.Context(), dkek()); !errors.Is(err, errPulled) {
				t.Fatal(err)
			}
			card.before = nil
			card.Reset()
			again := open(t, card, smartcard.Options{})
			must(t, again.Login(t.Context(), text(pin)))
			status, err := again.DKEK(t.Context())
			must(t, err)
			want := shares - k
			if after {
				want--
			}
			if status.Missing != want || imported != 1 {
				t.Errorf("after %d imports and one cut off: %+v, sent %d times", k, status, imported)
			}
		}
	}
}

// If a card is reset after it has executed a command, but before the rest of its answer was
// fetched, the command is not sent again.
func TestResetBeforeTheRestOfTheAnswer(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, shortOnly)
	made := 0
	card.before = func(command []byte) ([]byte, error) {
		switch {
		case command[1] == insGenerate && command[0]&0x10 == 0: // the last command of a chain
			made++
		case command[1] == insResponse && made == 1:
			card.before = func(command []byte) ([]byte, error) {
				if command[1] == insGenerate {
					made++
				}
				return nil, nil
			}
			card.Reset()
			return nil, smartcard.ErrReset
		}
		return nil, nil
	}
	_, err := device.Generate(t.Context(), 1, hsm.RSA1024, hsm.Attributes{})
	if err == nil || saysNotDone(err) || made != 1 {
		t.Errorf("sent %d times: %v", made, err)
	}
	// SELECT needs no state, so it is repeated.
	cut := false
	card.Reset()
	card.before = func(command []byte) ([]byte, error) {
		switch {
		case command[1] == insSelect && !cut:
			return []byte{0x61, 0x10}, nil
		case command[1] == insResponse && !cut:
			cut = true
			return nil, smartcard.ErrReset
		}
		return nil, nil
	}
	open(t, card, shortOnly)
	if !cut {
		t.Error("nothing was cut off")
	}
}
