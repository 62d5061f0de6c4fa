// Package balance says which device is expected to do a use of a key first. A node has one [Queue],
// in which uses wait for its own device, and [PeerLoads], which is what it knows about the devices of
// the other nodes. Neither decides anything.
package balance

import (
	"math/bits"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// OperationKind is a kind of use that takes a device about as long each time.
type OperationKind struct {
	Verb      fsm.Verbs
	Type      hsm.KeyType // of the key; empty: random bytes
	LoadsKey  bool        // the device must load the key first
	SizeClass int         // what [SizeClass] returns for the input; 0 if its length changes little
}

// SizeClass is the same for inputs that take a device about as long, if it needs its time for each block.
// A card does with AES-GCM.
func SizeClass(input []byte) int { return bits.Len(uint(len(input) / 32)) }

// forget is the age from which a measured time is not believed any more. So a device that was slow
// for a moment is tried again, even if other devices have done all its work since.
const forget = 10 * time.Second

// times has how long a device takes for each kind of work.
type times map[OperationKind]measured

type measured struct {
	took time.Duration
	at   time.Time
}

func (m measured) recent(now time.Time) bool { return now.Sub(m.at) <= forget }

// add takes a new measurement into account. A single long one changes little: the device may have
// been busy with something else.
func (t times) add(w OperationKind, took time.Duration, now time.Time) {
	last, ok := t[w]
	switch {
	case !ok:
		last.took = took
	case took > last.took:
		last.took += min((took-last.took)/4, last.took/2+time.Millisecond)
	default:
		last.took -= (last.took - took) / 4
	}
	t[w] = measured{last.took, now}
}

// of returns how long a kind of work takes. It returns false if that is not known.
func (t times) of(w OperationKind, now time.Time) (time.Duration, bool) {
	last, ok := t[w]
	return last.took, ok && last.recent(now)
}

// scale corrects all times after a change that affects each of them.
func (t times) scale(by float64) {
	for w, last := range t {
		t[w] = measured{time.Duration(float64(last.took) * by), last.at}
	}
}
