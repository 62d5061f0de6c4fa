package keys

import (
	"context"
	"iter"
	"time"
)

// hedgedCall is a call that may take long. After timeout without a result, the next one begins as well.
type hedgedCall[T any] struct {
	run        func(context.Context) T
	hedgeDelay time.Duration
}

// runHedged makes one call after the other and yields their results. next returns false when there is
// no further call, but is asked again after each result. When the caller stops the iteration, the
// remaining calls are cancelled.
func runHedged[T any](ctx context.Context, next func() (hedgedCall[T], bool)) iter.Seq[T] {
	return func(yield func(T) bool) {
		type end struct {
			of     int
			result T
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stopped := make(chan struct{})
		defer close(stopped)
		ended, underWay := make(chan end), 0
		for last := 0; ; last++ {
			var late <-chan time.Time
			if a, ok := next(); ok {
				underWay++
				go func() {
					select {
					case ended <- end{last, a.run(ctx)}:
					case <-stopped:
					}
				}()
				timer := time.NewTimer(a.hedgeDelay)
				defer timer.Stop()
				late = timer.C
			} else if underWay == 0 {
				return
			}
			for waits := true; waits; {
				select {
				case e := <-ended:
					underWay--
					if !yield(e.result) {
						return
					}
					waits = e.of != last && underWay > 0 && late != nil
				case <-late:
					waits = false
				}
			}
		}
	}
}
