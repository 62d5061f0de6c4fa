package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
)

const (
	// progressInterval is how often a start that takes long is reported to systemd. The log gets a line for
	// each step that is reported, and again after progressLogInterval.
	progressInterval    = 5 * time.Second
	progressLogInterval = time.Minute
	// startExtension is the further time that each report asks of systemd: as much as it gives a start by default.
	startExtension = 90 * time.Second
	// startStepTimeout is the time after which a step counts as hung. Then no more time is asked for.
	startStepTimeout = time.Hour
)

// startStep is a part of a node's start.
type startStep struct {
	activity  string
	startedAt time.Time
}

// startStepKey is the key of a context for the pointer to the current step.
type startStepKey struct{}

// beginStep notes what a start does from now on, if ctx comes from reportStartProgress.
func beginStep(ctx context.Context, activity string) {
	if current, ok := ctx.Value(startStepKey{}).(*atomic.Pointer[startStep]); ok {
		current.Store(&startStep{activity, time.Now()})
	}
}

// trackStartSteps makes a node with this configuration note the steps of its start.
func trackStartSteps(c *node.Config) {
	readSeal, openDevice := c.Seal, c.OpenDevice
	c.Seal = func(ctx context.Context) (*hsm.Secret, error) {
		beginStep(ctx, "waiting for the seal secret")
		return readSeal(ctx)
	}
	c.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
		beginStep(ctx, "opening the device")
		defer beginStep(ctx, "reading the snapshot and the log")
		return openDevice(ctx, seal)
	}
}

// reportStartProgress says in the log and to systemd what a slow start is doing, and asks systemd for more time,
// until end is called. The start must use the returned context.
func reportStartProgress(ctx context.Context, logger *slog.Logger, notify func(state string)) (_ context.Context, stop func()) {
	var current atomic.Pointer[startStep]
	ctx = context.WithValue(ctx, startStepKey{}, &current)
	beginStep(ctx, "checking the configuration and the data folder")
	reporting, cancel := context.WithCancel(ctx) // a node that is told to stop asks for no more time
	var reporter sync.WaitGroup
	reporter.Go(func() {
		ticker := time.NewTicker(progressInterval)
		defer ticker.Stop()
		var logged *startStep
		var loggedAt time.Time
		for {
			select {
			case <-reporting.Done():
				return
			case <-ticker.C:
			}
			step := current.Load()
			elapsed := time.Since(step.startedAt).Round(time.Second)
			if step != logged || time.Since(loggedAt) >= progressLogInterval {
				logger.Info("still starting", "step", step.activity, "for", words.Duration(elapsed))
				logged, loggedAt = step, time.Now()
			}
			state := fmt.Sprintf("STATUS=starting: %s (%s)", step.activity, words.Duration(elapsed))
			if elapsed < startStepTimeout {
				state += fmt.Sprintf("\nEXTEND_TIMEOUT_USEC=%d", startExtension.Microseconds())
			}
			notify(state)
		}
	})
	return ctx, func() {
		cancel()
		reporter.Wait()
	}
}
