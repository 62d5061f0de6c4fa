package replog

import (
	"slices"
	"testing"
	"time"
)

// After a partition, heartbeats resume up to ten seconds before the entries do.
func TestAFollowerIsNotCurrentBeforeItHasCaughtUp(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, _, c := threeNodes(t)
		time.Sleep(5 * time.Second)
		if age := time.Since(c.CurrentAsOf()); age > 200*time.Millisecond {
			t.Errorf("an idle follower's state is %v old", age)
		}
		cluster.isolate(c)
		_, err := a.propose("missed")
		cluster.must(err)
		missedAt := time.Now()
		time.Sleep(time.Minute)
		cluster.heal()
		cluster.until(func() bool {
			asOf := c.CurrentAsOf()
			caughtUp := slices.Contains(c.state.values(), "missed")
			if !caughtUp && asOf.After(missedAt) {
				t.Fatalf("the follower is missing a change, but counts as current %v after it", asOf.Sub(missedAt))
			}
			return caughtUp && time.Since(asOf) < time.Second
		})
	})
}

func TestADeposedLeaderWasCurrentUntilItSteppedDown(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, _, _ := threeNodes(t)
		time.Sleep(time.Minute)
		cluster.isolate(a)
		time.Sleep(10 * time.Second)
		if age := time.Since(a.CurrentAsOf()); age < 9*time.Second || age > 11*time.Second {
			t.Errorf("the state is %v old, want about 10s", age)
		}
	})
}
