package e2e

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// peers are the clusters that BenchmarkCompare measures by turns.
type peers struct {
	this, release  *benchCluster
	bao            *openBao
	ports          map[*proctest.Node]string // the Transit ports of this
	token, session string                    // for those
	bare           string                    // the address of a server without keycustodian
}

// BenchmarkCompare compares this build with the newest release and with OpenBao. Callers ask the leader.
func BenchmarkCompare(b *testing.B) {
	this, release := benchPrograms(b)
	s := peers{bao: startOpenBao(b, false), this: startBenchCluster(b, this), release: startBenchCluster(b, release)}
	s.ports, s.token = openTransitPorts(s.this.Cluster, s.bao.certificate), addToken(s.this.Cluster)
	s.session = addSession(s.this.Cluster, s.bao.certificate.client(b, s.ports[s.this.Leader()], s.token))
	s.bare = startBare(b, s.bao.certificate)
	s.bao.awaitHealthy()

	row(b, "sign=1", func(b *testing.B) { s.sign(b, 1, 1000) })
	row(b, "sign=32", func(b *testing.B) { s.sign(b, 32, 4000) })
	row(b, "encrypt=32", func(b *testing.B) {
		compareRates(b, 32, 2000, s.sides(b, func(v verbs) caller { return v.encrypt }), "openbao")
	})
	row(b, "batch", s.batch)
	row(b, "nginx", s.nginx)
	row(b, "create=1", func(b *testing.B) { s.create(b, 1, 200) })
	row(b, "create=8", func(b *testing.B) { s.create(b, 8, 600) })
	row(b, "create=32", func(b *testing.B) { s.create(b, 32, 1200) })
	row(b, "sustained", func(b *testing.B) { sustainCreates(b, this) })
	row(b, "memory", func(b *testing.B) { // these clusters were idle during the last row
		b.ReportMetric(float64(s.this.keys(b)), "keys")
		b.ReportMetric(memoryOf(b, s.this.Leader().Cmd.Process.Pid).anonymous, "this")
		b.ReportMetric(memoryOf(b, s.release.Leader().Cmd.Process.Pid).anonymous, "release")
		b.ReportMetric(memoryOf(b, s.bao.leader().cmd.Process.Pid).anonymous, "openbao")
	})
	row(b, "failover", s.failover)
}

// sides returns the ways to connect a plain caller to a leader.
func (s peers) sides(b *testing.B, verb func(verbs) caller) map[string]func() caller {
	this, release, bao := s.this.Leader(), s.release.Leader(), s.bao.leader()
	at := func(address, token string) func() caller {
		return func() caller { return verb(transitVerbs(s.bao.certificate.client(b, address, token), &s.this.names)) }
	}
	return map[string]func() caller{
		"this":       func() caller { return verb(s.this.verbsAt(b, this)) },
		"release":    func() caller { return verb(s.release.verbsAt(b, release)) },
		"openbao":    func() caller { return verb(s.bao.verbsAt(bao)) },
		"port":       at(s.ports[this], s.token),
		"port-login": at(s.ports[this], s.session),
		"bare":       at(s.bare, s.token),
	}
}

func (s peers) sign(b *testing.B, callers, count int) {
	sides := s.sides(b, func(v verbs) caller { return v.sign })
	for name, p := range map[string]*benchCluster{"agent": s.this, "release-agent": s.release} {
		dir := p.startAgent(b)
		sides[name] = func() caller { return transitVerbs(agentClient(dir), &p.names).sign }
	}
	leader := s.this.Leader()
	sides["this-client"] = func() caller { // the name puts its turn next to that of this
		c := s.this.NewClient(leader)
		b.Cleanup(c.Close)
		return signs(b, c)
	}
	compareRates(b, callers, count, sides, "openbao", "this", "port")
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
	sides, open := s.sides(b, func(v verbs) caller { return v.create }), map[string][]caller{}
	for _, name := range []string{"this", "release", "openbao"} {
		open[name] = newCallers(b, writers, sides[name])
	}
	byTurns(b, 5, open, func(side []caller) float64 {
		s.this.awaitLoaded(b)
		s.release.awaitLoaded(b)
		return rate(b, side, scaled(count))
	}, "openbao")
}

// sustainCreates reports the keys a second of a long run, until every device holds them. It compares that with short
// runs in a second cluster, before and after it.
func sustainCreates(b *testing.B, program string) {
	long, short := startBenchCluster(b, program), startBenchCluster(b, program)
	var rates []float64
	shortRuns := func() {
		writers := short.writers(b)
		for range 3 {
			rates = append(rates, rate(b, writers, scaled(1200)))
			short.awaitLoaded(b)
		}
	}
	shortRuns()
	writers, began := long.writers(b), time.Now()
	keys := callWhile(b, writers, func(int) bool { return time.Since(began) < scaled(80*time.Second) })
	long.awaitLoaded(b)
	sustained := keys / time.Since(began).Seconds()
	for _, n := range long.Nodes {
		n.Kill() // its remaining work would slow the short runs
	}
	shortRuns()
	b.ReportMetric(sustained, "long")
	b.ReportMetric(median(rates), "short")
	b.ReportMetric(sustained/median(rates), "long/short")
}
