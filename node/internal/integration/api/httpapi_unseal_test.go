package api_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// After a long absence, the leader sends the missed commands only after a pause of some seconds.
func TestAnUnsealWaitsUntilTheNodeHasCaughtUp(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		m.Close()
		clustertest.MakeKey(t, c.Leader(), "missed")
		virtualtime.Sleep(time.Minute)
		m.Start() // unsealed, since a sealed node needs a real socket, which would stop the virtual time
		var seal []byte
		m.Seal.With(func(p []byte) { seal = slices.Clone(p) })
		if health, err := c.Socket(m).SecretSeal(t.Context(), seal); err != nil || !health.Ready {
			t.Errorf("%+v, %v", health, err)
		}
	})
}
