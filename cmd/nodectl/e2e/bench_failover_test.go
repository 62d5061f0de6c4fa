package e2e

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// failovers is how many leaders are killed for one result.
const failovers = 20

// BenchmarkFailover kills the leader of three nodes. It reports how long the election of
// another one takes, and how long no create and no sign succeeds, for clients that go to the
// next node when one does not answer. It measures an idle cluster, with one client of each kind
// that asks every few milliseconds, and one under load, where 16 clients create and 8 sign
// without a pause.
func BenchmarkFailover(b *testing.B) {
	for _, load := range []struct {
		name              string
		creators, signers int
		pause             time.Duration
	}{{"idle", 1, 1, 5 * time.Millisecond}, {"load", 16, 8, 0}} {
		b.Run(load.name, func(b *testing.B) {
			p := proctest.StartCluster(b, 3, asBuilt)
			if _, err := p.Client().CreateKey(b.Context(), api.KeyCreateRequest{Name: "bench", Type: "ecdsa-p256"}); err != nil {
				b.Fatal(err)
			}
			digest := sha256.Sum256([]byte("bench"))
			var number atomic.Int64
			creates := keepAsking(p, b, load.creators, load.pause, func(ctx context.Context, c *client.Client) error {
				_, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: fmt.Sprintf("bench/%d", number.Add(1)), Type: "ecdsa-p256"})
				return err
			})
			defer creates.end()
			signs := keepAsking(p, b, load.signers, load.pause, func(ctx context.Context, c *client.Client) error {
				_, err := c.Do(ctx, api.KeySign, api.SignRequest{Key: "bench", Inputs: [][]byte{digest[:]}, Hash: api.SHA256}, &api.SignResponse{})
				return err
			})
			defer signs.end()
			var elected, noCreate, noSign []float64
			for range b.N {
				for range failovers {
					time.Sleep(time.Second) // the cluster settles
					leader := p.Leader()
					creates.longest()
					signs.longest()
					killed := time.Now()
					leader.Kill()
					time.Sleep(5 * time.Second)
					elected = append(elected, electedAt(p, killed, leader).Sub(killed).Seconds())
					noCreate = append(noCreate, creates.longest().Seconds())
					noSign = append(noSign, signs.longest().Seconds())
					leader.Start()
					p.AwaitReady()
				}
			}
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(median(elected), "elected-median-s")
			b.ReportMetric(slices.Max(elected), "elected-max-s")
			b.ReportMetric(median(noCreate), "no-create-median-s")
			b.ReportMetric(slices.Max(noCreate), "no-create-max-s")
			b.ReportMetric(median(noSign), "no-sign-median-s")
			b.ReportMetric(slices.Max(noSign), "no-sign-max-s")
		})
	}
}

// asking is a number of clients that repeat the same request.
type asking struct {
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu   sync.Mutex
	last time.Time     // last success of any of them
	gap  time.Duration // longest time between two successes since the last call of longest
}

func keepAsking(p *proctest.Cluster, b *testing.B, clients int, pause time.Duration, one func(context.Context, *client.Client) error) *asking {
	ctx, cancel := context.WithCancel(b.Context())
	a := &asking{cancel: cancel, last: time.Now()}
	for range clients {
		c := p.NewClient()
		a.running.Go(func() {
			for ctx.Err() == nil {
				if one(ctx, c) == nil {
					a.succeeded()
				}
				time.Sleep(pause)
			}
		})
	}
	return a
}

func (a *asking) succeeded() {
	a.mu.Lock()
	defer a.mu.Unlock()
	now := time.Now()
	a.gap, a.last = max(a.gap, now.Sub(a.last)), now
}

// longest returns the longest time without a success since the last call.
func (a *asking) longest() time.Duration {
	a.mu.Lock()
	defer a.mu.Unlock()
	gap := max(a.gap, time.Since(a.last))
	a.gap = 0
	return gap
}

func (a *asking) end() {
	a.cancel()
	a.running.Wait()
}

// raftElected matches the line that a node logs when it has won an election.
var raftElected = regexp.MustCompile(`(?m)^time=(\S+) .*msg="entering leader state"`)

// electedAt returns when another node than the dead one was first elected after since, or the
// present time if none was.
func electedAt(p *proctest.Cluster, since time.Time, dead *proctest.Node) time.Time {
	p.T.Helper()
	first := time.Now()
	for _, n := range p.Nodes {
		said, err := os.ReadFile(n.LogFile())
		if err != nil {
			p.T.Fatal(err)
		}
		for _, line := range raftElected.FindAllSubmatch(said, -1) {
			at, err := time.Parse(time.RFC3339Nano, string(line[1]))
			if err != nil {
				p.T.Fatal(err)
			}
			if n != dead && at.After(since) && at.Before(first) {
				first = at
			}
		}
	}
	return first
}
