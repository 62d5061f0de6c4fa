package members_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// If a leader stops responding, a change waits only for the election of another one. A
// member that had already asked the old leader does not wait until that connection fails.
func TestAPausedLeaderCostsAnElection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader, follower := c.Leader(), c.Follower()
		c.Network.Hang(leader.Host)
		start := time.Now()
		if _, err := follower.CreateKey(t.Context(), node.KeySpec{Name: "k", Type: hsm.ECDSAP256}); err != nil {
			t.Errorf("after %v: %v", time.Since(start), err)
		}
		if took := time.Since(start); took > 3*time.Second {
			t.Errorf("it took %v", took)
		}
		c.Network.Resume(leader.Host)
	})
}
