package smartcard_test

import (
	"context"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// emulated is an emulated card in a reader. The test must close its card.
type emulated struct {
	*applet.Card
	count int
	// before sees every command, and may answer it instead of the card.
	before func(command []byte) (answer []byte, err error)
}

func (e *emulated) Transmit(_ context.Context, command []byte) ([]byte, error) {
	e.count++
	if e.before != nil {
		if answer, err := e.before(command); answer != nil || err != nil {
			return answer, err
		}
	}
	return e.Card.Transmit(command), nil
}

// Close cuts the card's power.
func (e *emulated) Close() error {
	e.Reset()
	return nil
}

func newCard(t testing.TB) *emulated {
	t.Helper()
	return newCardOf(t, applet.Options{})
}

func newCardWith(t testing.TB, quirks applet.Quirks) *emulated {
	t.Helper()
	return newCardOf(t, applet.Options{Quirks: quirks})
}

func newCardOf(t testing.TB, options applet.Options) *emulated {
	t.Helper()
	card, err := applet.New(options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { card.Close() })
	return &emulated{Card: card}
}

func open(t testing.TB, card smartcard.Card, options smartcard.Options) *smartcard.Device {
	t.Helper()
	device, err := smartcard.Open(context.Background(), card, options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { device.Close() })
	return device
}

// quick returns the key types that do not take seconds to make.
func quick() []hsm.KeyType {
	return slices.DeleteFunc(hsm.KeyTypes(), func(t hsm.KeyType) bool { return t.Family() == hsm.FamilyRSA && t != hsm.RSA1024 })
}

func suite(options smartcard.Options, types []hsm.KeyType) hsmtest.Suite {
	return suiteWith(applet.Options{}, options, types)
}

func suiteWith(emulation applet.Options, options smartcard.Options, types []hsm.KeyType) hsmtest.Suite {
	return hsmtest.Suite{
		SpendSOTries: true,
		Types:        types,
		Open: func(t *testing.T) hsmtest.Fixture {
			card := newCardOf(t, emulation)
			return hsmtest.Fixture{Device: open(t, card, options), Reopen: func(t *testing.T) hsm.Device {
				card.Reset()
				return open(t, card, options)
			}}
		},
	}
}

func TestConformance(t *testing.T) {
	t.Parallel()
	hsmtest.Run(t, usualSuite(smartcard.Options{}))
}

// isLarge reports whether keys of a type take seconds to make.
func isLarge(t hsm.KeyType) bool { return t.Family() == hsm.FamilyRSA && t.Bits() > 2048 }

// usualSuite returns the suite with every type but the large ones; with -short, with the quick ones.
func usualSuite(options smartcard.Options) hsmtest.Suite {
	if testing.Short() {
		return suite(options, quick())
	}
	return suite(options, slices.DeleteFunc(hsm.KeyTypes(), isLarge))
}

// The suite passes with large RSA keys, with extended lengths, without them, and with the smallest buffer.
func TestConformanceWithLargeKeys(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("takes seconds")
	}
	t.Parallel()
	large := slices.DeleteFunc(hsm.KeyTypes(), func(t hsm.KeyType) bool { return !isLarge(t) })
	types := append(smartcard.DefaultTypes(), hsm.RSA4096)
	for name, s := range map[string]hsmtest.Suite{
		"extended lengths": suite(smartcard.Options{Types: types}, large),
		"short commands":   suite(smartcard.Options{Types: types, Answer: smartcard.ShortAnswer, Chains: true}, large),
		"a small buffer":   suite(smartcard.Options{Buffer: 300, Chains: true}, []hsm.KeyType{hsm.RSA3072}), // its signature command needs a chain
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			hsmtest.Run(t, s)
		})
	}
}

// The suite passes with a reader without extended lengths, which needs chains and answers in
// pieces.
func TestConformanceInShortCommands(t *testing.T) {
	t.Parallel()
	hsmtest.Run(t, usualSuite(shortOnly))
}

// The suite passes with the smallest buffer.
func TestConformanceInASmallBuffer(t *testing.T) {
	t.Parallel()
	types := []hsm.KeyType{hsm.RSA1024, hsm.ECDSAP521, hsm.AES256}
	hsmtest.Run(t, suite(smartcard.Options{Buffer: 300, Chains: true}, types))
}

// The suite passes with all quirks that a card or a reader may have.
func TestConformanceWithAllQuirks(t *testing.T) {
	t.Parallel()
	hsmtest.Run(t, suiteWith(applet.Options{Quirks: applet.AllQuirks()}, smartcard.Options{}, quick()))
}

// The suite passes with each quirk alone.
func TestConformanceWithEachQuirk(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	all := applet.AllQuirks()
	for name, quirks := range map[string]applet.Quirks{
		"firmware 3.1":        {Firmware: "3.1"},
		"firmware 3.2":        {Firmware: "3.2"},
		"firmware 3.3":        {Firmware: "3.3"},
		"firmware 4":          {Firmware: all.Firmware},
		"freed late":          {FreesLate: true},
		"own descriptions":    {Describes: true},
		"sizes in bytes":      {WholeBytes: true},
		"a long holder":       {LongHolder: true},
		"a request first":     {RequestFirst: true},
		"counted uses":        {Uses: all.Uses},
		"a reader that drops": {MaxCommand: all.MaxCommand, MaxAnswer: all.MaxAnswer},
		"no chains":           {NoChains: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			hsmtest.Run(t, suiteWith(applet.Options{Quirks: quirks}, smartcard.Options{}, quick()))
		})
	}
}

// In readers that carry little, and without chains, the suite passes for keys that are short enough.
func TestConformanceInSmallReaders(t *testing.T) {
	t.Parallel()
	for _, size := range [][2]int{{smartcard.ShortCommand, smartcard.ShortAnswer}, {262, 499}} {
		emulation := applet.Options{
			Memory: 30 << 10, // so that the list of a full card is short enough
			Quirks: applet.Quirks{MaxCommand: size[0], MaxAnswer: size[1], NoChains: true},
		}
		options := smartcard.Options{Buffer: size[0], Answer: size[1]}
		hsmtest.Run(t, suiteWith(emulation, options, []hsm.KeyType{hsm.RSA1024, hsm.ECDSAP256, hsm.AES128, hsm.AES256}))
	}
}

// The suite passes with a card in a folder, which outlives its process.
func TestConformanceOfACardInAFolder(t *testing.T) {
	t.Parallel()
	hsmtest.Run(t, hsmtest.Suite{
		SpendSOTries: true,
		Types:        []hsm.KeyType{hsm.ECDSAP256, hsm.AES128},
		Open: func(t *testing.T) hsmtest.Fixture {
			dir := t.TempDir()
			var card *applet.Card
			plug := func(t *testing.T) hsm.Device {
				t.Helper()
				var err error
				if card, err = applet.Open(applet.Options{Dir: dir}); err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { card.Close() })
				return open(t, &emulated{Card: card}, smartcard.Options{})
			}
			return hsmtest.Fixture{Device: plug(t), Reopen: func(t *testing.T) hsm.Device {
				card.Close() // without telling the driver
				return plug(t)
			}}
		},
	})
}

// shortOnly describes a reader without extended-length APDUs, and a card that supports command chaining.
var shortOnly = smartcard.Options{Answer: smartcard.ShortAnswer, Chains: true}
