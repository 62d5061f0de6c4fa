package api_test

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// After a partition, the leader's heartbeats resume some seconds before its entries. A node must not report its state
// as recent in between.
func TestTheStateAgeIsNotUnderstatedAfterAPartition(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for name, hosted := range map[string]bool{"own log": false, "host's log": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{Hosted: hosted})
				clustertest.AwaitDevices(c)
				b, follower := clustertest.NewBrowser(t, c, c.Operators[0].Key), c.Follower()
				c.Network.Isolate(follower.Host)
				clustertest.MakeKey(t, c.Leader(), "missed")
				created := time.Now()
				virtualtime.Sleep(5 * time.Minute)
				c.Network.HealAll()

				for time.Since(created) < 6*time.Minute {
					header := b.Get(follower, "/health/state").Header.Get(api.HeaderStateAge)
					if _, found := clustertest.LocalOf(follower.Node).View().Key("missed"); found {
						return
					}
					age, err := strconv.ParseFloat(header, 64)
					if actual := time.Since(created); err != nil || age < (actual-3*time.Second).Seconds() {
						t.Fatalf("the node is missing a change of %v ago, but reports an age of %s s", actual, header)
					}
					virtualtime.Sleep(50 * time.Millisecond)
				}
				t.Fatal("the node has not caught up")
			})
		})
	}
}
