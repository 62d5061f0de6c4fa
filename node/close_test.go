package node_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A leader that is closed while another member does not answer does not wait for that
// member. Its folder can be opened again in the same process, even if the first Close had
// very little time.
func TestCloseBesideAMemberThatStandsStill(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	for name, patience := range map[string]time.Duration{"patient": 5 * time.Second, "in a hurry": time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{Dir: t.TempDir()})
				leader, still := c.Leader(), c.Follower()
				c.Network.Hang(still.Host)
				virtualtime.Sleep(3 * time.Second)
				ctx, cancel := context.WithTimeout(t.Context(), patience)
				defer cancel()
				began := time.Now()
				if err := leader.Node.Close(ctx); err != nil {
					t.Errorf("close: %v", err)
				}
				if took := time.Since(began); took > 4*time.Second {
					t.Errorf("it took %v", took)
				}
				leader.Start() // in the same process
				c.Network.Resume(still.Host)
				c.Eventually("it is there again", func() bool { return leader.Ready() == nil })
			})
		})
	}
}
