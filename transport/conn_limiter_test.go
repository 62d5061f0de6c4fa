package transport

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestWaitingConnectionsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newConnLimiter(connLimits{
			maxAdmitted: 1, maxAdmittedPerSource: 1, maxWaiting: 4, maxWaitingPerSource: 3, gracePeriod: time.Second,
		})
		l.admitAsBusy = true
		for i, step := range []struct{ source, want string }{
			{"a", "admitted"},
			{"a", "waiting"},
			{"a", "waiting"},
			{"a", "waiting"},
			{"a", "refused"}, // the limit for one source
			{"b", "waiting"},
			{"b", "refused"}, // the total limit
			{"c", "waiting"}, // other sources cannot deny a source its turn
		} {
			result := make(chan string, 1)
			go func() {
				if _, err := l.acquire(t.Context(), nil, step.source); err != nil {
					result <- "refused"
				} else {
					result <- "admitted"
				}
			}()
			synctest.Wait()
			got := "waiting"
			if len(result) > 0 {
				got = <-result
			}
			if got != step.want {
				t.Errorf("connection %d, from %s, is %s, want %s", i, step.source, got, step.want)
			}
		}
	})
}
