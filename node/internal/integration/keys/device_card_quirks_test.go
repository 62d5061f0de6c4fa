package keys_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Clusters work with cards that have one of the quirks of real cards and readers, and with cards that
// have all of them. Two of three nodes have such a card, also when the DKEK is created. After each step
// every key can be used in every device that supports its type.
func TestCardsWithQuirks(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	all := applet.AllQuirks()
	little := smartcard.Options{Buffer: 262, Answer: 499, Types: []hsm.KeyType{hsm.ECDSAP256, hsm.AES128, hsm.AES256}}
	for name, c := range map[string]struct {
		quirks applet.Quirks
		driver smartcard.Options
	}{
		"all":                 {quirks: all},
		"firmware 1.2":        {quirks: applet.Quirks{Firmware: "1.2"}},
		"firmware 3.1":        {quirks: applet.Quirks{Firmware: "3.1"}},
		"firmware 3.2":        {quirks: applet.Quirks{Firmware: "3.2"}},
		"firmware 4":          {quirks: applet.Quirks{Firmware: all.Firmware}},
		"freed late":          {quirks: applet.Quirks{FreesLate: true}},
		"own descriptions":    {quirks: applet.Quirks{Describes: true}},
		"sizes in bytes":      {quirks: applet.Quirks{WholeBytes: true}},
		"a long holder":       {quirks: applet.Quirks{LongHolder: true}},
		"a request first":     {quirks: applet.Quirks{RequestFirst: true}},
		"counted uses":        {quirks: applet.Quirks{Uses: all.Uses}},
		"a reader that drops": {quirks: applet.Quirks{MaxCommand: all.MaxCommand, MaxAnswer: all.MaxAnswer}},
		"a small reader":      {quirks: applet.Quirks{MaxCommand: little.Buffer, MaxAnswer: little.Answer}, driver: little},
		"no chains":           {quirks: applet.Quirks{NoChains: true}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				f := startQuirky(t, c.quirks, c.driver)
				f.makesTypes()
				f.usedWherePossible()
				f.replaces(f.Members[0], func(m *nodetest.Member) { m.Plug(f.card(m).open) })
				f.usedWherePossible()
				f.fills(f.Members[0])
				f.usedWherePossible()
				f.pulls(f.Members[1])
				f.drills(f.Members[1])
				f.usedWherePossible()
			})
		})
	}
}

// quirkyFixture is a cluster in which the first two members have small cards with quirks.
type quirkyFixture struct {
	*mixedFixture
	emulation applet.Options
	driver    smartcard.Options
}

func startQuirky(t *testing.T, quirks applet.Quirks, driver smartcard.Options) *quirkyFixture {
	t.Helper()
	f := &quirkyFixture{emulation: applet.Options{Memory: 12 << 10, Quirks: quirks}, driver: driver}
	cards := make([]*emulatedCard, 2)
	f.mixedFixture = startMixed(t, 3, nodetest.Options{Plug: func(member int) nodetest.Opener {
		if member == len(cards) {
			return nil
		}
		cards[member] = f.newCard(t)
		return cards[member].open
	}})
	for i, card := range cards {
		f.cards[f.Members[i]] = card
	}
	return f
}

func (f *quirkyFixture) newCard(t testing.TB) *emulatedCard {
	t.Helper()
	card := newCard(t, f.emulation)
	card.driver = f.driver
	return card
}

// card gives a member another card.
func (f *quirkyFixture) card(m *nodetest.Member) *emulatedCard {
	f.T.Helper()
	f.cards[m] = f.newCard(f.T)
	return f.cards[m]
}

// makesTypes makes a key of each type at the first member whose device makes it.
func (f *quirkyFixture) makesTypes() {
	f.T.Helper()
	for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES128, hsm.AES256} {
		for _, m := range f.Members {
			if m.Device.Capabilities().Makes(keyType) {
				f.makes(m, keyType)
				break
			}
		}
	}
}

// usedWherePossible uses every key in the device of each member that supports its type.
func (f *quirkyFixture) usedWherePossible() {
	f.T.Helper()
	for _, m := range f.Members {
		f.Eventually(m.Name+" knows every key", func() bool { return m.View().Index() >= f.Leader().View().Index() })
		for _, key := range f.made {
			if m.Device.Capabilities().Supports(hsm.KeyType(key.Type())) {
				f.used(m, key)
			}
		}
	}
}

// fills makes keys until a card has no room for more.
func (f *quirkyFixture) fills(m *nodetest.Member) {
	f.T.Helper()
	keyType := hsm.ECDSAP256
	if !m.Device.Capabilities().Supports(keyType) {
		keyType = hsm.AES256
	}
	full := false
	for i := 0; !full; i++ {
		f.made = append(f.made, f.Create(f.Members[2], fmt.Sprint("many-", i), keyType))
		f.Eventually(m.Name+" has tried to load the key", func() bool {
			p := m.RestoreProgress()
			full = !p.Room
			return p.Total == len(f.made) && (full || p.Done+p.Unable == p.Total)
		})
	}
}

// pulls pulls a card and puts it back. Meanwhile other devices do its work.
func (f *quirkyFixture) pulls(m *nodetest.Member) {
	f.T.Helper()
	f.cards[m].watch(func([]byte) ([]byte, error) { return nil, hsm.ErrGone })
	for _, key := range f.made {
		if hsm.KeyType(key.Type()).Symmetric() {
			continue
		}
		if by, err := f.signedBy(m, key.Name()); err != nil || by == m {
			f.T.Errorf("without its card, %s signs with %s by %v, %v", m.Name, key.Name(), by, err)
		}
	}
	f.Eventually("the card is gone", func() bool { row, _ := f.Leader().View().Member(m.ID()); return row.Device.State == "gone" })
	f.cards[m].Reset()
	f.cards[m].watch(nil)
	f.AwaitDevice(m)
}

// drills proves the shares and some keys in a scratch card of a member.
func (f *quirkyFixture) drills(m *nodetest.Member) {
	f.T.Helper()
	scratch := f.newCard(f.T)
	m.Close()
	m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
		device, err := scratch.open(ctx)
		return hsm.Token{Device: device, PIN: m.Config.Device.PIN, SOPIN: m.Config.Device.SOPIN}, err
	}
	m.Start()
	f.Leader()
	f.AwaitDevice(m)
	opened, err := clustertest.CeremoniesOf(f.Leader().Node).OpenDrill(f.T.Context(), node.CeremonyOptions{Node: m.ID(), Sample: 3})
	if err != nil {
		f.T.Fatal(err)
	}
	f.Approve(opened.ID, 1)
	if row := clustertest.AwaitEnd(f.Cluster, opened.ID); row.Outcome != fsm.OutcomeSuccess {
		f.T.Errorf("the drill ended as %s: %s", row.Outcome, row.Detail)
	}
}
