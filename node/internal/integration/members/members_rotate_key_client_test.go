package members_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A client that knows only the members' keys of long ago still finds the cluster.
func TestAClientFollowsRotatedNodeKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		remote := c.Client() // connects at its first request
		for range 2 {
			for _, m := range c.Members {
				clustertest.RotateKey(c, m)
			}
		}
		cluster, err := remote.Refresh(t.Context())
		if err != nil || len(cluster.Members) != 3 {
			t.Errorf("%+v, %v", cluster, err)
		}
	})
}
