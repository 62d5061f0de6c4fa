package e2e

import (
	"context"
	"slices"
	"testing"
)

// peers are the clusters that BenchmarkCompare measures by turns.
type peers struct {
	ours benchClusters
	this *benchCluster // one of ours
	bao  *openBao
}

// BenchmarkCompare measures the nodes' own API, its clients and a failover. Callers ask the leader.
func BenchmarkCompare(b *testing.B) {
	ours := startBenchClusters(b, localDisk)
	s := peers{ours, ours["this"], startOpenBao(b, localDisk, false)}
	row(b, "sign=1", func(b *testing.B) { s.sign(b, 1, 1000) })
	row(b, "sign=32", func(b *testing.B) { s.sign(b, 32, 3000) })
	row(b, "batch", s.batch)
	row(b, "nginx", s.nginx)
	row(b, "create=1", func(b *testing.B) { s.create(b, 1, 60) })
	row(b, "create=32", func(b *testing.B) { s.create(b, 32, 1000) })
	row(b, "memory", func(b *testing.B) {
		b.ReportMetric(float64(s.this.keys(b)), "keys")
		for side, p := range ours {
			b.ReportMetric(memoryOf(b, p.Leader().Cmd.Process.Pid).anonymous, side)
		}
		b.ReportMetric(memoryOf(b, s.bao.leader().cmd.Process.Pid).anonymous, "openbao")
	})
	row(b, "failover", s.failover)
}

// sides returns the ways to connect a plain caller to a leader.
func (s peers) sides(b *testing.B, verb func(verbs) caller) map[string]func() caller {
	bao := s.bao.leader()
	sides := map[string]func() caller{"openbao": func() caller { return verb(s.bao.verbsAt(bao)) }}
	for side, p := range s.ours {
		leader := p.Leader()
		sides[side] = func() caller { return verb(p.verbsAt(b, leader)) }
	}
	return sides
}

func (s peers) sign(b *testing.B, callers, count int) {
	sides, leader := s.sides(b, func(v verbs) caller { return v.sign }), s.this.Leader()
	sides["this-client"] = func() caller { // the name puts its turn next to that of this
		c := s.this.NewClient(leader)
		b.Cleanup(c.Close)
		return signs(b, c)
	}
	compareRates(b, callers, count, sides, "openbao", "this")
}

// batch reports the signatures a second of 32 goroutines that share a Go client, and of requests with 100 digests.
func (s peers) batch(b *testing.B) {
	c := s.this.Client(s.this.Leader())
	shared := slices.Repeat([]caller{signs(b, c)}, 32)
	hundreds := slices.Repeat([]caller{func(ctx context.Context) error {
		_, err := c.KeySign(ctx, signRequest(signingKey, 100))
		return err
	}}, 8)
	byTurns(b, 5, map[string]func() float64{
		"shared":   func() float64 { return rate(b, shared, scaled(8000)) },
		"hundreds": func() float64 { return 100 * rate(b, hundreds, scaled(200)) },
	}, func(measure func() float64) float64 { return measure() })
}

// create reports new keys a second. The other devices load a turn's keys before the next turn, which is not timed.
func (s peers) create(b *testing.B, writers, count int) {
	s.bao.awaitHealthy()
	open := map[string][]caller{}
	for side, connect := range s.sides(b, func(v verbs) caller { return v.create }) {
		open[side] = newCallers(b, writers, connect)
	}
	byTurns(b, 5, open, func(side []caller) float64 {
		s.ours.awaitLoaded(b)
		return rate(b, side, scaled(count))
	}, "openbao")
}
