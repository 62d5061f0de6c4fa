package balance

import (
	"math"
	"time"
)

const (
	// maxWidth is the most operations that a device gets at a time.
	maxWidth = 64
	// trialRounds is how many operations a trial takes for each place.
	trialRounds = 8
	// trialPause is the pause after a trial that changed nothing. It doubles each time, up to
	// maxTrialPause.
	trialPause, maxTrialPause = time.Minute, time.Hour
	// gain is how much faster a device must be if it gets twice as many operations at a time, and
	// loss how much slower it may be if it gets half as many. Otherwise the width stays.
	gain, loss = 1.1, 0.9
)

// width finds out how many operations a device does at a time: a card does one, a network HSM
// several. While operations wait, it tries twice as many and half as many.
type width struct {
	places int
	trial  trial
	narrow bool // the next trial is of half as many
	next   time.Time
	pause  time.Duration
}

// trial compares how fast a device is with another width than before and after it. So a device that
// became faster meanwhile, as after it had loaded its keys, is not taken for a wider one.
type trial struct {
	places   int                             // the other width; 0: no trial
	usual    map[OperationKind]time.Duration // what operations took when the trial began
	measured speed
	found    []float64 // the speeds with the present width, with the other one, and with the present one
}

// speed measures how much work a device does, once it has as many operations as it is to get.
type speed struct {
	began time.Time
	ended int // negative before it has begun
	work  time.Duration
}

func newWidth() width { return width{places: 1, pause: trialPause} }

// now returns how many operations the device gets at the moment.
func (w *width) now() int {
	if w.trying() {
		return w.trial.places
	}
	return w.places
}

// trying reports whether the device gets another number of operations than usual.
func (w *width) trying() bool { return len(w.trial.found) == 1 }

// ended counts an operation that has ended. usual is how long such an operation takes. others is how
// many operations were in the device and in its queue besides. If ended changes the width, it returns
// how much longer operations take from now on, and otherwise 1.
func (w *width) ended(of OperationKind, usual time.Duration, others int, now time.Time) (stretch float64) {
	t := &w.trial
	switch {
	case others < w.places: // the device has no more to do than it can
		*t = trial{}
	case t.places == 0:
		if !now.Before(w.next) {
			w.begin()
		}
	case t.measured.ended < 0:
		t.measured.ended++
		t.measured.began = now
	default:
		if t.usual[of] == 0 {
			t.usual[of] = usual
		}
		t.measured.ended++
		t.measured.work += t.usual[of]
		if most := max(w.places, t.places); t.measured.ended < trialRounds*most {
			return 1
		}
		t.found = append(t.found, float64(t.measured.work)/float64(now.Sub(t.measured.began)))
		if len(t.found) == 3 {
			return w.decide(t.found[1]/max(t.found[0], t.found[2]), now)
		}
		t.measured = speed{ended: -max(w.places, t.places)}
	}
	return 1
}

func (w *width) begin() {
	places := min(2*w.places, maxWidth)
	if w.narrow = w.narrow && w.places > 1; w.narrow {
		places = w.places / 2
	}
	if places != w.places {
		w.trial = trial{places: places, usual: map[OperationKind]time.Duration{}, measured: speed{ended: -1}}
	}
}

// decide ends a trial with whose width the device was this much faster.
func (w *width) decide(faster float64, now time.Time) (stretch float64) {
	former, tried := w.places, w.trial.places
	w.trial = trial{}
	switch {
	case w.narrow && faster >= loss:
		w.places = tried
	case !w.narrow && faster >= gain:
		w.places = min(tried, int(math.Ceil(faster*float64(former))))
	default:
		w.narrow = !w.narrow
		w.next = now.Add(w.pause)
		w.pause = min(2*w.pause, maxTrialPause)
		return 1
	}
	w.pause = trialPause
	return float64(w.places) / float64(former) / faster
}
