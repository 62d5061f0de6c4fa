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
	// progressInterval is how often a slow startup is reported to systemd. Each step is also logged when it is first
	// reported, and then once every progressLogInterval.
	progressInterval    = 5 * time.Second
	progressLogInterval = time.Minute
	// startExtension is the extra time that each report requests. It equals systemd's default start timeout.
	startExtension = 90 * time.Second
	// startStepTimeout is the time after which a step is considered hung, and no further extension is requested.
	startStepTimeout = time.Hour
)

// startStep is one phase of a node's startup.
type startStep struct {
	activity  string
	startedAt time.Time
}

// startStepKey is the context key for an *atomic.Pointer[startStep] that holds the current step.
type startStepKey struct{}

// beginStep records activity as the current startup step. It does nothing unless ctx derives from reportStartProgress.
func beginStep(ctx context.Context, activity string) {
	if current, ok := ctx.Value(startStepKey{}).(*atomic.Pointer[startStep]); ok {
		current.Store(&startStep{activity, time.Now()})
	}
}

// trackStartSteps wraps two callbacks that node.Open calls, so that they record the current startup step. c.Seal reads
// the seal secret, which decrypts the node's files, and c.OpenDevice opens the HSM.
func trackStartSteps(c *node.Config) {
	readSeal, openDevice := c.Seal, c.OpenDevice
	c.Seal = func(ctx context.Context) (*hsm.Secret, error) {
		beginStep(ctx, "waiting for the seal secret")
		return readSeal(ctx)
	}
	c.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
		beginStep(ctx, "opening the device")
		defer beginStep(ctx, "reading the snapshot and the log") // the next step has no callback of its own
		return openDevice(ctx, seal)
	}
}

// reportStartProgress periodically reports the current startup step to the log and to systemd, and extends systemd's
// start timeout, until stop is called. The caller must start the node with the returned context.
func reportStartProgress(
	ctx context.Context, logger *slog.Logger, notify func(state string),
) (_ context.Context, stop func()) {
	var current atomic.Pointer[startStep]
	ctx = context.WithValue(ctx, startStepKey{}, &current)
	beginStep(ctx, "checking the configuration and the data directory")

	reporting, cancel := context.WithCancel(ctx) // a cancelled startup must not request more time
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
