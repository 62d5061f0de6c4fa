package members_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// silence is the shortest time that a follower waits for a silent leader.
const silence = 500 * time.Millisecond

// When a leader's process dies, another leader takes over before the silence could show the
// death. This holds even if the member that should stand for election first has died too.
func TestADeadLeaderIsFollowedAtOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 5)
		inLine := slices.SortedFunc(slices.Values(c.Members), func(a, b *nodetest.Member) int {
			x, y := a.ID(), b.ID()
			return bytes.Compare(x[:], y[:])
		})
		for _, withTheNext := range []bool{false, true} {
			leader := c.Leader()
			dead, alive := []*nodetest.Member{leader}, slices.DeleteFunc(slices.Clone(inLine), func(m *nodetest.Member) bool { return m == leader })
			if withTheNext {
				dead, alive = []*nodetest.Member{alive[0], leader}, alive[1:]
			}
			virtualtime.Sleep(10 * time.Second)
			start := time.Now()
			for _, m := range dead {
				m.Crash()
			}
			name := fmt.Sprintf("%d-dead", len(dead))
			if _, err := alive[2].CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256}); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(start); took >= silence {
				t.Errorf("%s: a create took %v", name, took)
			}
			for _, m := range dead {
				m.Start()
			}
		}
	})
}

// The same holds for leaders that die one after the other. A candidate may still have
// streams to the former process of a member; it gets that member's vote all the same.
// Sometimes two members stand for election at the same time, and then the timeout decides.
func TestDeadLeadersAreFollowedAtOnce(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		late := 0
		for i := range 8 {
			leader, follower := c.Leader(), c.Follower()
			virtualtime.Sleep(10 * time.Second)
			start := time.Now()
			leader.Crash()
			if _, err := follower.CreateKey(t.Context(), node.KeySpec{Name: fmt.Sprintf("key-%d", i), Type: hsm.ECDSAP256}); err != nil {
				t.Fatal(err)
			}
			if took := time.Since(start); took >= silence {
				late++
				t.Logf("after %d leaders a create took %v", i+1, took)
			}
			leader.Start()
		}
		if late > 1 {
			t.Errorf("%d of 8 leaders were followed late", late)
		}
	})
}

// A leader that runs stays leader when streams to it end.
func TestALeaderThatLivesStaysIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader := c.Leader()
		for range 20 {
			for _, m := range c.Members {
				if m != leader {
					c.Network.Drop(leader.Host, m.Host)
				}
			}
			virtualtime.Sleep(50 * time.Millisecond)
			if c.Leader() != leader {
				t.Fatal("another member leads")
			}
		}
	})
}
