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

// measurementTTL is the age from which a measured time is not believed any more. So a device that was slow
// for a moment is tried again, even if other devices have done all its work since.
const measurementTTL = 10 * time.Second

// durationTable has how long a device takes for each kind of work.
type durationTable map[OperationKind]measurement

type measurement struct {
	duration time.Duration
	at       time.Time
}

func (m measurement) isRecent(now time.Time) bool { return now.Sub(m.at) <= measurementTTL }

// add takes a new measurement into account. A single long one changes little: the device may have
// been busy with something else.
func (t durationTable) add(kind OperationKind, sample time.Duration, now time.Time) {
	last, ok := t[kind]
	switch {
	case !ok:
		last.duration = sample
	case sample > last.duration:
		last.duration += min((sample-last.duration)/4, last.duration/2+time.Millisecond)
	default:
		last.duration -= (last.duration - sample) / 4
	}
	t[kind] = measurement{last.duration, now}
}

// lookup returns how long a kind of work takes. It returns false if that is not known.
func (t durationTable) lookup(kind OperationKind, now time.Time) (time.Duration, bool) {
	last, ok := t[kind]
	return last.duration, ok && last.isRecent(now)
}

// scale corrects all times after a change that affects each of them.
func (t durationTable) scale(factor float64) {
	for kind, last := range t {
		t[kind] = measurement{time.Duration(float64(last.duration) * factor), last.at}
	}
}
