// Package balance estimates which device in the cluster would complete a key operation first.
//
// A node has one [Queue], in which operations wait for its own device, and one [PeerLoads], which tracks the devices
// of the other nodes. Both describe a device as a [Load]. They only provide estimates: package keys compares the
// loads and decides where an operation runs.
package balance

import (
	"math/bits"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// OperationKind identifies a class of operations that take about the same time on a given device.
type OperationKind struct {
	Verb      fsm.Verbs
	Type      hsm.KeyType // the key type, or empty for a request for random bytes
	LoadsKey  bool        // the device must load the key first
	SizeClass int         // the [SizeClass] of the input, or 0 if its length hardly matters
}

// SizeClass groups input lengths by powers of two, with class 0 for less than 32 bytes. It is for operations whose
// duration grows with the number of blocks, such as AES-GCM on a smart card.
func SizeClass(input []byte) int { return bits.Len(uint(len(input) / 32)) }

// measurementTTL is how long a measurement is trusted. Because measurements expire, a device that was briefly slow
// is tried again, even if other devices have taken all its work since.
const measurementTTL = 10 * time.Second

// durationTable records how long a device takes for each kind of operation.
type durationTable map[OperationKind]measurement

type measurement struct {
	duration time.Duration
	at       time.Time
}

func (m measurement) isRecent(now time.Time) bool { return now.Sub(m.at) <= measurementTTL }

// add moves the estimate a quarter of the way towards a new sample. One sample can raise the estimate by only about
// half, because the device may have been busy with something else.
func (t durationTable) add(kind OperationKind, sample time.Duration, now time.Time) {
	last, ok := t[kind]
	estimate := last.duration
	switch {
	case !ok:
		estimate = sample
	case sample > estimate:
		maxIncrease := estimate/2 + time.Millisecond // the millisecond lets a very small estimate grow
		estimate += min((sample-estimate)/4, maxIncrease)
	default:
		estimate -= (estimate - sample) / 4
	}
	t[kind] = measurement{estimate, now}
}

// lookup returns the last estimate for kind, or zero if there is none, and reports whether the estimate is recent.
func (t durationTable) lookup(kind OperationKind, now time.Time) (time.Duration, bool) {
	last, ok := t[kind]
	return last.duration, ok && last.isRecent(now)
}

// scale multiplies all estimates by factor, without changing their age.
func (t durationTable) scale(factor float64) {
	for kind, last := range t {
		t[kind] = measurement{time.Duration(float64(last.duration) * factor), last.at}
	}
}
