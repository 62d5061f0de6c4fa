package balance

import (
	"math"
	"time"
)

const (
	// maxConcurrency is the most operations that a device gets at a time.
	maxConcurrency = 64
	// trialRounds is how many operations a trial takes for each place.
	trialRounds = 8
	// trialPause is the pause after a trial that changed nothing. It doubles each time, up to
	// maxTrialPause.
	trialPause, maxTrialPause = time.Minute, time.Hour
	// minRatioToRaise is how much faster a device must be if it gets twice as many operations at a time, and
	// loss how much slower it may be if it gets half as many. Otherwise the width stays.
	minRatioToRaise, minRatioToLower = 1.1, 0.9
)

// concurrencyTuner finds out how many operations a device does at a time: a card does one, a network HSM
// several. While operations wait, it tries twice as many and half as many.
type concurrencyTuner struct {
	limit     int
	trial     trial
	tryLower  bool // the next trial is of half as many
	nextTrial time.Time
	pause     time.Duration
}

// trial compares how fast a device is with another width than before and after it. So a device that
// became faster meanwhile, as after it had loaded its keys, is not taken for a wider one.
type trial struct {
	limit       int                             // the other width; 0: no trial
	usual       map[OperationKind]time.Duration // what operations took when the trial began
	phase       trialPhase
	throughputs []float64 // the speeds with the present width, with the other one, and with the present one
}

// trialPhase measures how much work a device does, once it has as many operations as it is to get.
type trialPhase struct {
	startedAt time.Time
	completed int // negative before it has begun
	work      time.Duration
}

func newConcurrencyTuner() concurrencyTuner { return concurrencyTuner{limit: 1, pause: trialPause} }

// now returns how many operations the device gets at the moment.
func (c *concurrencyTuner) effectiveLimit() int {
	if c.usesTrialLimit() {
		return c.trial.limit
	}
	return c.limit
}

// trying reports whether the device gets another number of operations than usual.
func (c *concurrencyTuner) usesTrialLimit() bool { return len(c.trial.throughputs) == 1 }

// ended counts an operation that has ended. usual is how long such an operation takes. others is how
// many operations were in the device and in its queue besides. If ended changes the width, it returns
// how much longer operations take from now on, and otherwise 1.
func (c *concurrencyTuner) recordCompletion(kind OperationKind, usual time.Duration, others int, now time.Time) (factor float64) {
	t := &c.trial
	switch {
	case others < c.limit: // the device has no more to do than it can
		*t = trial{}
	case t.limit == 0:
		if !now.Before(c.nextTrial) {
			c.startTrial()
		}
	case t.phase.completed < 0:
		t.phase.completed++
		t.phase.startedAt = now
	default:
		if t.usual[kind] == 0 {
			t.usual[kind] = usual
		}
		t.phase.completed++
		t.phase.work += t.usual[kind]
		if larger := max(c.limit, t.limit); t.phase.completed < trialRounds*larger {
			return 1
		}
		t.throughputs = append(t.throughputs, float64(t.phase.work)/float64(now.Sub(t.phase.startedAt)))
		if len(t.throughputs) == 3 {
			return c.finishTrial(t.throughputs[1]/max(t.throughputs[0], t.throughputs[2]), now)
		}
		t.phase = trialPhase{completed: -max(c.limit, t.limit)}
	}
	return 1
}

func (c *concurrencyTuner) startTrial() {
	limit := min(2*c.limit, maxConcurrency)
	if c.tryLower = c.tryLower && c.limit > 1; c.tryLower {
		limit = c.limit / 2
	}
	if limit != c.limit {
		c.trial = trial{limit: limit, usual: map[OperationKind]time.Duration{}, phase: trialPhase{completed: -1}}
	}
}

// decide ends a trial with whose width the device was this much faster.
func (c *concurrencyTuner) finishTrial(ratio float64, now time.Time) (factor float64) {
	previous, tried := c.limit, c.trial.limit
	c.trial = trial{}
	switch {
	case c.tryLower && ratio >= minRatioToLower:
		c.limit = tried
	case !c.tryLower && ratio >= minRatioToRaise:
		c.limit = min(tried, int(math.Ceil(ratio*float64(previous))))
	default:
		c.tryLower = !c.tryLower
		c.nextTrial = now.Add(c.pause)
		c.pause = min(2*c.pause, maxTrialPause)
		return 1
	}
	c.pause = trialPause
	return float64(c.limit) / float64(previous) / ratio
}
