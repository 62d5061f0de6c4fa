package proctest

import (
	"context"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// SettleTime limits the wait for one step of a cluster. It says nothing about the usual time:
// on a busy machine a step may take a minute, and only one that hangs takes this long.
const SettleTime = 5 * time.Minute

// IsOpen reports whether there is a channel that is not closed.
func IsOpen(c chan struct{}) bool {
	if c == nil {
		return false
	}
	select {
	case <-c:
		return false
	default:
		return true
	}
}

// Eventually repeats check until it returns no error.
func Eventually(t testing.TB, what string, check func(ctx context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), SettleTime)
	defer cancel()
	var last error
	for {
		began := time.Now()
		err := check(ctx)
		if err == nil {
			return
		}
		if ctx.Err() == nil || last == nil {
			last = err
		}
		if retry.Sleep(ctx, pauseAfter(time.Since(began))) != nil {
			t.Fatalf("not so after %v: %s: %v", SettleTime, what, last)
		}
	}
}

// pauseAfter returns the pause after a check that took this long. A check that starts a process would otherwise take
// the processor from the nodes for which it waits.
func pauseAfter(took time.Duration) time.Duration {
	return min(max(devcmd.PollInterval, 4*took), time.Second)
}

func (p *Cluster) Eventually(what string, check func(ctx context.Context) error) {
	p.T.Helper()
	Eventually(p.T, what, check)
}

// Seed returns the seed in KEYCUSTODIAN_SEED, or else a random one, and logs it.
func Seed(t *testing.T) uint64 {
	seed, err := strconv.ParseUint(os.Getenv("KEYCUSTODIAN_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64()
	}
	t.Logf("KEYCUSTODIAN_SEED=%d", seed)
	return seed
}

// RandomDuration returns a random duration from least up to, but not including, most.
func RandomDuration(rng *rand.Rand, least, most time.Duration) time.Duration {
	return least + time.Duration(rng.Int64N(int64(most-least)))
}
