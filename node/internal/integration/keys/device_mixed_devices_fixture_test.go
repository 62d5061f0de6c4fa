package keys_test

import (
	"bytes"
	"context"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// emulatedCard is a SmartCard-HSM without hardware, in a reader that is a function call.
type emulatedCard struct {
	*applet.Card
	driver smartcard.Options
	// before sees every command. If it returns an answer or an error, the card does not
	// get the command.
	before atomic.Pointer[func(command []byte) (answer []byte, err error)]
}

func newCard(t testing.TB, options applet.Options) *emulatedCard {
	t.Helper()
	card, err := applet.New(options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { card.Close() })
	return &emulatedCard{Card: card}
}

// open opens another handle to the same card. It is a nodetest.Opener.
func (c *emulatedCard) open(ctx context.Context) (hsm.Device, error) {
	return smartcard.Open(ctx, reader{c}, c.driver)
}

// watch sets the function that sees every command; nil removes it.
func (c *emulatedCard) watch(before func(command []byte) (answer []byte, err error)) {
	if before == nil {
		c.before.Store(nil)
		return
	}
	c.before.Store(&before)
}

// The instructions that the tests look for.
const (
	insVerify   = 0x20
	insGenerate = 0x46
	insDKEK     = 0x52
	insUnwrap   = 0x74
)

// counts counts the commands with this instruction that have data, from now on.
func (c *emulatedCard) counts(instruction byte) *atomic.Int64 {
	n := new(atomic.Int64)
	c.watch(func(command []byte) ([]byte, error) {
		if command[1] == instruction && len(command) > 5 {
			n.Add(1)
		}
		return nil, nil
	})
	return n
}

// reader is the card as a driver sees it. Closing it cuts the card's power.
type reader struct{ card *emulatedCard }

func (r reader) Transmit(_ context.Context, command []byte) ([]byte, error) {
	if before := r.card.before.Load(); before != nil {
		if answer, err := (*before)(command); answer != nil || err != nil {
			return answer, err
		}
	}
	return r.card.Transmit(command), nil
}

func (r reader) Close() error {
	r.card.Reset()
	return nil
}

// mixedFixture is a cluster in which some nodes have a card and the others a software device.
type mixedFixture struct {
	*clustertest.Fixture
	cards map[*nodetest.Member]*emulatedCard
	made  []*node.Key
}

// startMixed starts a cluster with this number of members. The members in withCard have a
// card, and the others what options plug in.
func startMixed(t testing.TB, members int, options nodetest.Options, withCard ...int) *mixedFixture {
	t.Helper()
	made, others := make(map[int]*emulatedCard), options.Plug
	options.Plug = func(member int) nodetest.Opener {
		switch {
		case !slices.Contains(withCard, member) && others != nil:
			return others(member)
		case !slices.Contains(withCard, member):
			return nil
		}
		made[member] = newCard(t, applet.Options{})
		return made[member].open
	}
	f := &mixedFixture{Fixture: clustertest.Start(t, members, options), cards: make(map[*nodetest.Member]*emulatedCard)}
	for i, card := range made {
		f.cards[f.Members[i]] = card
	}
	return f
}

// insert replaces a member's dead device by a blank card.
func (f *mixedFixture) insert(m *nodetest.Member) {
	f.T.Helper()
	card := newCard(f.T, applet.Options{})
	f.cards[m] = card
	m.Plug(card.open)
}

// selectCommand selects the card's application, which ends the login.
var selectCommand = []byte("\x00\xA4\x04\x00\x0B\xE8\x2B\x06\x01\x04\x01\x81\xC3\x1F\x02\x01\x00")

// other sends a command as another program that uses the card.
func (c *emulatedCard) other(t testing.TB, command []byte) {
	t.Helper()
	if answer := c.Card.Transmit(command); !bytes.HasSuffix(answer, []byte{0x90, 0}) {
		t.Fatalf("%X: %X", command[:4], answer)
	}
}
