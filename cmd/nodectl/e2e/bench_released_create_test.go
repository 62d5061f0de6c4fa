package e2e

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// BenchmarkReleasedCreate compares how fast writers create P-256 keys over the API with another
// build. Each writer has its own connection to the first node. All devices load the keys of a round
// before the next round begins, and that is not counted.
func BenchmarkReleasedCreate(b *testing.B) {
	s := startBuilds(b)
	made := map[*proctest.Cluster]int{}
	for _, load := range []struct{ writers, keys, rounds int }{{1, 60, 5}, {8, 250, 5}, {32, 500, 5}} {
		b.Run(fmt.Sprintf("writers=%d", load.writers), func(b *testing.B) {
			writers := map[*proctest.Cluster][]*client.Client{}
			for _, p := range []*proctest.Cluster{s.other, s.this} {
				for range load.writers {
					writers[p] = append(writers[p], p.NewClient(p.Nodes[0]))
				}
			}
			create := func(p *proctest.Cluster, keys int) {
				var next atomic.Int64
				var working sync.WaitGroup
				for _, c := range writers[p] {
					working.Go(func() {
						for i := next.Add(1); i <= int64(keys); i = next.Add(1) {
							if _, err := c.CreateKey(b.Context(),
								api.KeyCreateRequest{Name: fmt.Sprintf("bench/%06d", made[p]+int(i)), Type: "ecdsa-p256"}); err != nil {
								b.Error(err)
								return
							}
						}
					})
				}
				working.Wait()
				made[p] += keys
			}
			for _, p := range []*proctest.Cluster{s.other, s.this} {
				create(p, load.writers) // opens the connections
				awaitCovered(p, b, made[p])
			}
			s.compare(b, load.rounds, func(p *proctest.Cluster) cost {
				defer func() { awaitCovered(p, b, made[p]) }()
				return measureCost(p, b, load.keys, func() { create(p, load.keys) })
			})
		})
	}
}
