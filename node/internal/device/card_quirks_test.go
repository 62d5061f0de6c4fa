package device_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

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
				l := startQuirky(t, c.quirks, c.driver)
				l.makesTypes()
				l.usedWherePossible()
				l.replaces(l.Members[0], func(m *nodetest.Member) { m.Plug(l.card(m).open) })
				l.usedWherePossible()
				l.fills(l.Members[0])
				l.usedWherePossible()
				l.pulls(l.Members[1])
				l.drills(l.Members[1])
				l.usedWherePossible()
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
	l := &quirkyFixture{emulation: applet.Options{Memory: 12 << 10, Quirks: quirks}, driver: driver}
	cards := make([]*emulatedCard, 2)
	l.mixedFixture = startMixed(t, 3, nodetest.Options{Plug: func(member int) nodetest.Opener {
		if member == len(cards) {
			return nil
		}
		cards[member] = l.newCard(t)
		return cards[member].open
	}})
	for i, card := range cards {
		l.cards[l.Members[i]] = card
	}
	return l
}

func (l *quirkyFixture) newCard(t testing.TB) *emulatedCard {
	t.Helper()
	card := newCard(t, l.emulation)
	card.driver = l.driver
	return card
}

// card gives a member another card.
func (l *quirkyFixture) card(m *nodetest.Member) *emulatedCard {
	l.T.Helper()
	l.cards[m] = l.newCard(l.T)
	return l.cards[m]
}

// makesTypes makes a key of each type at the first member whose device makes it.
func (l *quirkyFixture) makesTypes() {
	l.T.Helper()
	for _, keyType := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.AES128, hsm.AES256} {
		for _, m := range l.Members {
			if m.Device.Capabilities().Makes(keyType) {
				l.makes(m, keyType)
				break
			}
		}
	}
}

// usedWherePossible uses every key in the device of each member that supports its type.
func (l *quirkyFixture) usedWherePossible() {
	l.T.Helper()
	for _, m := range l.Members {
		l.Eventually(m.Name+" knows every key", func() bool { return m.View().Index() >= l.Leader().View().Index() })
		for _, key := range l.made {
			if m.Device.Capabilities().Supports(key.Type()) {
				l.used(m, key)
			}
		}
	}
}

// fills makes keys until a card has no room for more.
func (l *quirkyFixture) fills(m *nodetest.Member) {
	l.T.Helper()
	keyType := hsm.ECDSAP256
	if !m.Device.Capabilities().Supports(keyType) {
		keyType = hsm.AES256
	}
	full := false
	for i := 0; !full; i++ {
		l.made = append(l.made, l.Create(l.Members[2], fmt.Sprint("many-", i), keyType))
		l.Eventually(m.Name+" has tried to load the key", func() bool {
			p := m.RestoreProgress()
			full = !p.Room
			return p.Total == len(l.made) && (full || p.Done+p.Unable == p.Total)
		})
	}
}

// pulls pulls a card and puts it back. Meanwhile other devices do its work.
func (l *quirkyFixture) pulls(m *nodetest.Member) {
	l.T.Helper()
	l.cards[m].watch(func([]byte) ([]byte, error) { return nil, hsm.ErrGone })
	for _, key := range l.made {
		if key.Type().Symmetric() {
			continue
		}
		if by, err := l.signedBy(m, key.Name()); err != nil || by == m {
			l.T.Errorf("without its card, %s signs with %s by %v, %v", m.Name, key.Name(), by, err)
		}
	}
	l.Eventually("the card is gone", func() bool { row, _ := l.Leader().View().Member(m.ID()); return row.Device.State == "gone" })
	l.cards[m].Reset()
	l.cards[m].watch(nil)
	l.Ready(m)
}

// drills proves the shares and some keys in a scratch card of a member.
func (l *quirkyFixture) drills(m *nodetest.Member) {
	l.T.Helper()
	scratch := l.newCard(l.T)
	m.Close()
	m.Config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
		device, err := scratch.open(ctx)
		return hsm.Token{Device: device, PIN: m.Config.Device.PIN, SOPIN: m.Config.Device.SOPIN}, err
	}
	m.Start()
	l.Leader()
	l.Ready(m)
	opened, err := l.Leader().OpenDrill(l.T.Context(), node.CeremonyOptions{Node: m.ID(), Sample: 3})
	if err != nil {
		l.T.Fatal(err)
	}
	l.Approve(opened.ID, 1)
	if row := clustertest.Ended(l.Cluster, opened.ID); row.Outcome != fsm.OutcomeSuccess {
		l.T.Errorf("the drill ended as %s: %s", row.Outcome, row.Detail)
	}
}
