package balance

import (
	"math"
	"time"
)

const (
	// maxConcurrency is the highest concurrency limit of a device.
	maxConcurrency = 64
	// trialRounds sets the length of a trial's phases: each measures this many operations per unit of concurrency.
	trialRounds = 8
	// trialPause is the pause after a trial that changed nothing. It doubles each time, up to
	// maxTrialPause.
	trialPause, maxTrialPause = time.Minute, time.Hour
	// minRatioToRaise and minRatioToLower are the throughputs, relative to that of the current limit, which a trial
	// of twice or half the limit must reach for the limit to change.
	minRatioToRaise, minRatioToLower = 1.1, 0.9
	// durationsUnchanged is the result of recordCompletion if the limit stays the same.
	durationsUnchanged = 1.0
)

// concurrencyTuner discovers how many operations a device can perform concurrently: one for a smart card, several
// for a network HSM. While the device is saturated, which means that there are enough operations to reach the
// concurrency limit, the tuner runs trials with twice or half that limit and compares the throughput.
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
//
// The mix of fast and slow operations can differ between phases, so the throughput weights each operation by the
// usual duration of its kind.
type trial struct {
	limit       int                             // the limit under test, or 0 if no trial is running
	weights     map[OperationKind]time.Duration // each kind's usual duration when the trial first measured that kind
	phase       trialPhase
	throughputs []float64 // the results of the completed phases
}

// The phases of a trial, as indexes into trial.throughputs.
const (
	phaseBefore = iota
	phaseTrialLimit
	phaseAfter
	phaseCount
)

// trialPhase measures the throughput in one phase. It starts with a warm-up, during which the number of running
// operations adjusts to the phase's limit.
type trialPhase struct {
	warmUpLeft int           // the operations that must still complete before the measurement starts
	startedAt  time.Time     // the end of the warm-up
	completed  int           // the operations completed since startedAt
	work       time.Duration // the total weight of those operations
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
func (c *concurrencyTuner) usesTrialLimit() bool { return len(c.trial.throughputs) == phaseTrialLimit }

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
	case t.phase.warmUpLeft > 0:
		t.phase.warmUpLeft--
		t.phase.startedAt = now
	default:
		c.measure(kind, usual, now)
		if len(t.throughputs) == phaseCount {
			return c.finishTrial(now)
		}
	}
	return durationsUnchanged
}

// measure adds a completed operation to the current phase. Once the phase has enough operations, measure records the
// throughput and starts the next phase.
func (c *concurrencyTuner) measure(kind OperationKind, usual time.Duration, now time.Time) {
	t := &c.trial
	if t.weights[kind] == 0 {
		t.weights[kind] = usual
	}
	t.phase.completed++
	t.phase.work += t.weights[kind]
	if largerLimit := max(c.limit, t.limit); t.phase.completed >= trialRounds*largerLimit {
		t.throughputs = append(t.throughputs, float64(t.phase.work)/float64(now.Sub(t.phase.startedAt)))
		t.phase = trialPhase{warmUpLeft: largerLimit}
	}
}

func (c *concurrencyTuner) startTrial() {
	// At either end of the range, only one direction is possible.
	if c.limit <= 1 {
		c.tryLower = false
	} else if c.limit == maxConcurrency {
		c.tryLower = true
	}
	limit := min(2*c.limit, maxConcurrency)
	if c.tryLower {
		limit = c.limit / 2
	}
	c.trial = trial{limit: limit, weights: map[OperationKind]time.Duration{}, phase: trialPhase{warmUpLeft: 1}}
}

// finishTrial ends the trial and adjusts the limit. It returns the factor by which durations are expected to change.
func (c *concurrencyTuner) finishTrial(now time.Time) (factor float64) {
	throughputs := c.trial.throughputs
	ratio := throughputs[phaseTrialLimit] / max(throughputs[phaseBefore], throughputs[phaseAfter])
	previous, tried := c.limit, c.trial.limit
	c.trial = trial{}
	switch {
	case c.tryLower && ratio >= minRatioToLower:
		c.limit = tried
	case !c.tryLower && ratio >= minRatioToRaise:
		// Raise the limit only in proportion to the gain in throughput.
		c.limit = min(tried, int(math.Ceil(ratio*float64(previous))))
	default: // the limit stays, and the next trial goes in the other direction
		c.tryLower = !c.tryLower
		c.nextTrial = now.Add(c.pause)
		c.pause = min(2*c.pause, maxTrialPause)
		return durationsUnchanged
	}
	c.pause = trialPause
	// By Little's law, an operation's duration is the concurrency divided by the throughput.
	return float64(c.limit) / float64(previous) / ratio
}
