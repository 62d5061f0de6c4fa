package keys

import (
	"context"
	"iter"
	"time"
)

// A hedgedCall is one of several alternative ways to obtain a result. If it is slow, [runHedged]
// starts the next alternative without cancelling this one, and the two race.
type hedgedCall[T any] struct {
	run        func(context.Context) T // must return promptly once its context is done
	hedgeDelay time.Duration           // how long to wait for run before starting the next call
}

// runHedged starts the calls that next returns, each in its own goroutine, and yields their results
// in the order of completion. It requests the next call when the most recent one has completed or
// its hedgeDelay has elapsed.
//
// If next returns false while calls are in flight, it is called again after the next result, since
// that result may make another call possible. If it returns false and no call is in flight, the
// iteration ends. If the consumer stops the iteration, the calls in flight are cancelled.
//
// next runs in the consumer's goroutine, so the two can share state without locking.
func runHedged[T any](ctx context.Context, next func() (hedgedCall[T], bool)) iter.Seq[T] {
	return func(yield func(T) bool) {
		type completion struct {
			round  int // the round in which the call was started
			result T
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stopped := make(chan struct{}) // releases the goroutines whose results are no longer wanted
		defer close(stopped)
		completed := make(chan completion)
		inFlight := 0

		// Each round starts at most one call, and then waits until another call is due.
		for round := 0; ; round++ {
			var hedgeDue <-chan time.Time // nil if this round starts no call
			if call, ok := next(); ok {
				inFlight++
				go func() {
					result := call.run(ctx)
					select {
					case completed <- completion{round, result}:
					case <-stopped:
					}
				}()
				timer := time.NewTimer(call.hedgeDelay)
				defer timer.Stop()
				hedgeDue = timer.C
			} else if inFlight == 0 {
				return
			}

			for waiting := true; waiting; {
				select {
				case c := <-completed:
					inFlight--
					if !yield(c.result) {
						return
					}
					// If this round's call is still running, continue to wait for it or for its
					// hedgeDelay, even though an older call has completed. Otherwise start the next
					// round.
					roundCallRunning := hedgeDue != nil && c.round != round
					waiting = roundCallRunning && inFlight > 0
				case <-hedgeDue:
					waiting = false
				}
			}
		}
	}
}
