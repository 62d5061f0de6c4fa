package node_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestFollowersLearnOfACommitAtOnce(t *testing.T) {
	testtier.Long(t)
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	const hop = time.Millisecond // one way
	for third, idle := range map[string]int64{"near": 50, "distant": 50, "absent": 25} {
		t.Run(third, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var writes atomic.Int64
				f := clustertest.Start(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) {
					m.Config.Network = countingNetwork{m.Config.Network, &writes}
				}})
				leader := f.Leader()
				near := clustertest.Others(f.Cluster, leader)
				for _, m := range near {
					f.Network.Delay(leader.Host, m.Host, hop)
				}
				switch third {
				case "distant":
					f.Network.Delay(leader.Host, near[1].Host, 60*hop)
					near = near[:1]
				case "absent":
					near[1].Crash()
					near = near[:1]
				}
				virtualtime.Sleep(5 * time.Second)
				for i := range 5 {
					name, began := fmt.Sprint("k", i), time.Now()
					f.Create(near[0], name, hsm.Ed25519)
					if took := time.Since(began); took > 8*hop {
						t.Errorf("a change at a follower took %v", took)
					}
					virtualtime.Sleep(1100 * time.Millisecond)
					clustertest.Must(t, clustertest.ErrOf(leader.Client().KeyDisable(t.Context(), api.KeyRequest{Key: name})))
					revoked := leader.View().Index()
					virtualtime.Sleep(3 * hop) // one, and two more if a request was unanswered
					for _, m := range near {
						if m.View().Index() < revoked {
							t.Errorf("%s has not learned that %s is disabled", m.Name, name)
						}
					}
					virtualtime.Sleep(1100 * time.Millisecond)
				}
				writes.Store(0)
				virtualtime.Sleep(10 * time.Second)
				if sent := writes.Load() / 10; sent > idle {
					t.Errorf("%d messages a second while idle, want %d at most", sent, idle)
				}
			})
		})
	}
}

func TestAFollowerReadsInOneRoundTrip(t *testing.T) {
	clustertest.NeedsOwnRaft(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const hop = time.Millisecond
		f := clustertest.Start(t, 3, nodetest.Options{})
		leader, follower := f.Leader(), clustertest.LocalOf(f.Follower().Node)
		for _, m := range clustertest.Others(f.Cluster, leader) {
			f.Network.Delay(leader.Host, m.Host, hop)
		}
		virtualtime.Sleep(5500 * time.Millisecond)
		began := time.Now()
		if _, err := follower.LatestView(t.Context()); err != nil || time.Since(began) != 2*hop {
			t.Errorf("after %v, want one round trip: %v", time.Since(began), err)
		}
	})
}
