package balance

import (
	"math"
	"time"
)

const (
	// maxConcurrency is the highest concurrency limit of a device.
	maxConcurrency = 64
	// trialRounds is the number of operations per slot that each phase of a trial measures.
	trialRounds = 8
	// trialPause is the pause after a trial that changed nothing. It doubles each time, up to
	// maxTrialPause.
	trialPause, maxTrialPause = time.Minute, time.Hour
	// minRatioToRaise and minRatioToLower are the throughputs, relative to that of the current limit, which a trial
	// of twice or half the limit must reach for the limit to change.
	minRatioToRaise, minRatioToLower = 1.1, 0.9
)

// concurrencyTuner discovers how many operations a device can perform concurrently: one for a smart card, several
// for a network HSM. While the device is saturated, it runs trials with twice or half the current limit.
type concurrencyTuner struct {
	limit     int
	trial     trial
	tryLower  bool          // the current or next trial halves the limit instead of doubling it
	nextTrial time.Time     // the earliest start of the next trial
	pause     time.Duration // the pause after the next trial that changes nothing
}

// A trial measures the throughput in three phases: with the current limit, with the trial limit, and with the
// current limit again. The third phase prevents an unrelated speed-up, as when the device has finished loading its
// keys, from being attributed to the trial limit.
type trial struct {
	limit       int                             // the limit under test, or 0 if no trial is running
	usual       map[OperationKind]time.Duration // the weight of each kind: its usual duration when first seen
	phase       trialPhase
	throughputs []float64 // the results of the completed phases
}

// trialPhase measures the throughput in one phase. It starts with a warm-up, during which the number of running
// operations adjusts to the phase's limit.
type trialPhase struct {
	startedAt time.Time
	completed int           // negative during the warm-up
	work      time.Duration // the total weight of the completed operations
}

func newConcurrencyTuner() concurrencyTuner { return concurrencyTuner{limit: 1, pause: trialPause} }

// effectiveLimit returns the concurrency limit that applies at the moment.
func (c *concurrencyTuner) effectiveLimit() int {
	if c.usesTrialLimit() {
		return c.trial.limit
	}
	return c.limit
}

// usesTrialLimit reports whether a trial is in its second phase.
func (c *concurrencyTuner) usesTrialLimit() bool { return len(c.trial.throughputs) == 1 }

// recordCompletion starts, advances or abandons a trial after an operation has completed. usual is the usual
// duration of that kind of operation, and others is the number of other running and waiting operations. It returns
// the factor by which durations are expected to change because of a new limit, or 1 if the limit is unchanged.
func (c *concurrencyTuner) recordCompletion(kind OperationKind, usual time.Duration, others int,
	now time.Time) (factor float64) {
	t := &c.trial
	switch {
	case others < c.limit: // the device is not saturated, so its throughput cannot be measured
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
	c.tryLower = (c.tryLower && c.limit > 1) || c.limit == maxConcurrency
	if c.tryLower {
		limit = c.limit / 2
	}
	c.trial = trial{limit: limit, usual: map[OperationKind]time.Duration{}, phase: trialPhase{completed: -1}}
}

// finishTrial ends the trial and adjusts the limit. ratio is the throughput with the trial limit divided by that
// with the current limit. See recordCompletion for the result.
func (c *concurrencyTuner) finishTrial(ratio float64, now time.Time) (factor float64) {
	previous, tried := c.limit, c.trial.limit
	c.trial = trial{}
	switch {
	case c.tryLower && ratio >= minRatioToLower:
		c.limit = tried
	case !c.tryLower && ratio >= minRatioToRaise:
		// Raise the limit only in proportion to the gain in throughput.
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
