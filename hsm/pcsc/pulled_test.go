//go:build pkcs11 && linux

package pcsc_test

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// pulled makes the card be pulled at its next command with this instruction, before or after
// the card executes the command. back plugs the card into another reader.
func pulled(t *testing.T, rig *pcsctest.Rig, card *chip, yank func(), instruction byte, after bool) (back func()) {
	t.Helper()
	is := func(command []byte) bool { return command[1] == instruction && len(command) > 5 }
	if after {
		card.faults(nil, func(command []byte) {
			if is(command) {
				yank()
			}
		})
	} else {
		card.faults(func(command []byte) []byte {
			if !is(command) {
				return nil
			}
			yank()
			return []byte{0x6F, 0}
		}, nil)
	}
	return func() {
		card.faults(nil, nil)
		plug(t, rig, 1, card)
	}
}

// notKnown checks that err does not say that nothing was done.
func notKnown(t *testing.T, err error) {
	t.Helper()
	var known *hsm.Error
	if err == nil || errors.As(err, &known) {
		t.Errorf("got %v", err)
	}
}

// bothWays runs a test twice: with the card pulled before and after it executes a command.
func bothWays(t *testing.T, test func(t *testing.T, rig *pcsctest.Rig, card *chip, yank func(), after bool)) {
	for name, after := range map[string]bool{"not done": false, "done": true} {
		t.Run(name, func(t *testing.T) {
			rig := newRig(t, 2)
			card := newChip(t)
			test(t, rig, card, plug(t, rig, 0, card), after)
		})
	}
}

// If a card is pulled during a signature and put into another reader, it is logged in again and
// signs.
func TestPulledInASignature(t *testing.T) {
	if ranInChild(t) {
		return
	}
	bothWays(t, func(t *testing.T, rig *pcsctest.Rig, card *chip, yank func(), after bool) {
		device := open(t, card.Serial(), 0)
		prepare(t, device, 1)
		back := pulled(t, rig, card, yank, insSign, after)
		err := sign(t.Context(), device)
		notKnown(t, err)
		wants(t, err, hsm.ErrGone)
		empty(t, 0)
		wants(t, sign(t.Context(), device), hsm.ErrGone)
		back()
		must(t, sign(t.Context(), device))
	})
}

// If a card is pulled while idle and put back, the next operation succeeds.
func TestPulledMeanwhile(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 2)
	card := newChip(t)
	yank := plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	yank()
	empty(t, 0)
	plug(t, rig, 1, card)
	must(t, sign(t.Context(), device))
}

// After an interrupted import, the card reports whether the share counts.
func TestPulledInAnImport(t *testing.T) {
	if ranInChild(t) {
		return
	}
	bothWays(t, func(t *testing.T, rig *pcsctest.Rig, card *chip, yank func(), after bool) {
		device := open(t, card.Serial(), 0)
		prepare(t, device, 3)
		_, err := device.ImportShare(t.Context(), dkek())
		must(t, err)
		back := pulled(t, rig, card, yank, insShare, after)
		_, err = device.ImportShare(t.Context(), dkek())
		notKnown(t, err)
		empty(t, 0)
		back()
		want := 2
		if after {
			want = 1
		}
		status, err := device.DKEK(t.Context())
		if err != nil || status.Shares != 3 || status.Missing != want {
			t.Errorf("%+v, %v", status, err)
		}
		for range want {
			_, err := device.ImportShare(t.Context(), dkek())
			must(t, err)
		}
	})
}

// An interrupted restore succeeds when it is repeated.
func TestPulledInAnUnwrap(t *testing.T) {
	if ranInChild(t) {
		return
	}
	bothWays(t, func(t *testing.T, rig *pcsctest.Rig, card *chip, yank func(), after bool) {
		device := open(t, card.Serial(), 0)
		prepare(t, device, 1)
		blob, err := device.Wrap(t.Context(), 1, "")
		must(t, err)
		back := pulled(t, rig, card, yank, insUnwrap, after)
		_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{Label: "again"})
		notKnown(t, err)
		empty(t, 0)
		back()
		objects, err := device.List(t.Context())
		must(t, err)
		if after != (len(objects) == 2) {
			t.Errorf("%+v", objects)
		}
		if len(objects) == 2 {
			must(t, device.Delete(t.Context(), 2))
		}
		_, err = device.Unwrap(t.Context(), 2, blob, hsm.Attributes{Label: "again"})
		must(t, err)
	})
}

// Another card in the same reader is only asked for its identity.
func TestAnotherCardInItsPlace(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card, other := newChip(t), newChip(t)
	yank := plug(t, rig, 0, card)
	device := open(t, card.Serial(), 0)
	prepare(t, device, 1)
	yank()
	empty(t, 0)
	asked := map[byte]bool{}
	other.faults(func(command []byte) []byte {
		asked[command[1]] = true
		return nil
	}, nil)
	out := plug(t, rig, 0, other)
	err := sign(t.Context(), device)
	wants(t, err, hsm.ErrGone)
	notKnown(t, err)
	out()
	empty(t, 0)
	for instruction := range asked {
		if instruction != 0xA4 && instruction != 0xB1 {
			t.Errorf("it was sent instruction %02X", instruction)
		}
	}
	plug(t, rig, 0, card)
	must(t, sign(t.Context(), device))
}

// A silent card in another reader does not keep the driver from finding this card.
func TestSilentNeighbour(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 2)
	silent, card := newChip(t), newChip(t)
	quiet := make(chan struct{})
	silent.faults(func([]byte) []byte {
		<-quiet
		return nil
	}, nil)
	plug(t, rig, 0, silent)
	t.Cleanup(func() { close(quiet) })
	plug(t, rig, 1, card)
	device := open(t, card.Serial(), shortTimeout)
	prepare(t, device, 1)
	must(t, sign(t.Context(), device))
}

// With two silent cards, this card is still found within the time that a node waits when it
// starts.
func TestSilentNeighbours(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 3)
	quiet := make(chan struct{})
	for reader := range 2 {
		silent := newChip(t)
		silent.faults(func([]byte) []byte {
			<-quiet
			return nil
		}, nil)
		plug(t, rig, reader, silent)
	}
	t.Cleanup(func() { close(quiet) })
	card := newChip(t)
	plug(t, rig, 2, card)
	found, waited, err := pcsc.OpenAndCountTimeouts(t.Context(), pcsc.Options{Serial: card.Serial()})
	must(t, err)
	if waited == 0 || waited > 9*time.Second { // a node waits ten
		t.Errorf("the search waited %v for the silent cards", waited)
	}
	must(t, found.Close())
}

// A card that was pulled leaves its reader to the next card at once, also if its owner is idle.
func TestAPulledCardLeavesItsReader(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	card, next := newChip(t), newChip(t)
	yank := plug(t, rig, 0, card)
	idle := open(t, card.Serial(), 0)
	prepare(t, idle, 1)
	yank()
	empty(t, 0)
	out := plug(t, rig, 0, next)
	eventually(t, "the next card can be used", func() bool {
		other, err := pcsc.Open(t.Context(), pcsc.Options{Serial: next.Serial()})
		if err != nil {
			t.Log(err)
			return false
		}
		must(t, other.Close())
		return true
	})
	out()
	empty(t, 0)
	plug(t, rig, 0, card)
	must(t, sign(t.Context(), idle))
}

// The owner of an idle card is told once that it was pulled. A card that stays is not disturbed.
func TestTheOwnerIsToldOfAPulledCard(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 2)
	var told [2]atomic.Int32
	var yanks [2]func()
	var cards [2]*chip
	var devices [2]*smartcard.Device
	for reader := range 2 {
		cards[reader] = newChip(t)
		yanks[reader] = plug(t, rig, reader, cards[reader])
		connection, err := pcsc.Open(t.Context(), pcsc.Options{Serial: cards[reader].Serial(), Pulled: func() { told[reader].Add(1) }})
		must(t, err)
		devices[reader] = drive(t, connection)
		prepare(t, devices[reader], 1)
	}
	cards[0].faults(func(command []byte) []byte {
		if command[1] != insSign {
			t.Errorf("the card that stays got %X", command[:4])
		}
		return nil
	}, nil)
	yanks[1]()
	eventually(t, "the owner is told", func() bool { return told[1].Load() > 0 })
	must(t, sign(t.Context(), devices[0]))
	wants(t, sign(t.Context(), devices[1]), hsm.ErrGone)
	cards[0].faults(nil, nil)
	if told[0].Load() != 0 || told[1].Load() != 1 {
		t.Errorf("told %d and %d times", told[0].Load(), told[1].Load())
	}
}

// slowToStart is a card that takes a while to change its power, as any card does on a busy machine.
type slowToStart struct{ *chip }

func (s slowToStart) Reset() {
	<-time.After(300 * time.Millisecond)
	s.chip.Reset()
}

// A program releases a pulled card late, so that pcscd switches the next card off before it switches it on.
func TestPlugWaitsUntilTheCardIsOn(t *testing.T) {
	if ranInChild(t) {
		return
	}
	rig := newRig(t, 1)
	yank := plug(t, rig, 0, newChip(t))
	readers, err := pcsc.List(t.Context())
	must(t, err)
	_, release, err := pcsc.Shared(readers[0].Name)
	must(t, err)
	next := newChip(t)
	yank()
	empty(t, 0)
	must(t, release())
	plug(t, rig, 0, slowToStart{next})
	open(t, next.Serial(), 0)
}
