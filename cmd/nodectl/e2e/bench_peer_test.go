package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// openBaoVariable names OpenBao's program.
const openBaoVariable = "KEYCUSTODIAN_OPENBAO"

// verbs are the requests of one caller, which has a connection of its own.
type verbs struct{ sign, encrypt, create func(context.Context) error }

// keyNumbers gives the names of new keys.
type keyNumbers struct{ atomic.Int64 }

func (n *keyNumbers) next() string { return fmt.Sprintf("k%d", n.Add(1)) }

var benchPlaintext = make([]byte, 1<<10)

func apiVerbs(c *client.Client, made *keyNumbers) verbs {
	return verbs{
		sign: func(ctx context.Context) error { return sign(ctx, c, "transit/signs") },
		encrypt: func(ctx context.Context) error {
			_, err := c.Encrypt(ctx, "transit/encrypts", benchPlaintext, nil)
			return err
		},
		create: func(ctx context.Context) error {
			_, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: "transit/" + made.next(), Type: "ecdsa-p256"})
			return err
		},
	}
}

func transitVerbs(t transit, made *keyNumbers) verbs {
	post := func(ctx context.Context, path string, body map[string]any) error {
		return t.call(ctx, http.MethodPost, "transit/"+path, body, &struct{}{})
	}
	return verbs{
		sign: func(ctx context.Context) error {
			return post(ctx, "sign/signs", map[string]any{"input": benchDigest[:], "prehashed": true})
		},
		encrypt: func(ctx context.Context) error {
			return post(ctx, "encrypt/encrypts", map[string]any{"plaintext": benchPlaintext})
		},
		create: func(ctx context.Context) error {
			return post(ctx, "keys/"+made.next(), map[string]any{"type": "ecdsa-p256"})
		},
	}
}

// BenchmarkPeer compares three nodes with three OpenBao servers, by turns. All callers ask the leader over TLS,
// or the agent over its socket. No side has an audit sink.
func BenchmarkPeer(b *testing.B) {
	program := os.Getenv(openBaoVariable)
	if program == "" {
		b.Skipf("set %s to the path of bao", openBaoVariable)
	}
	p, bao := proctest.StartCluster(b, 3, asBuilt), startOpenBao(b, program)
	leader, active := p.Leader(), bao.leader()
	for name, kinds := range map[string][2]string{"signs": {"ecdsa-p256", "ecdsa-p256"}, "encrypts": {"aes-256", "aes256-gcm96"}} {
		p.Nodectl(nil, "key", "create", "transit/"+name, "--type", kinds[0])
		bao.eventually(active, "transit/keys/"+name, map[string]string{"type": kinds[1]}, nil)
	}
	memories := func(when string) {
		figure("memory of the leader "+when+", MiB: ours, OpenBao's", "%.0f  %.0f",
			settledMemory(leader, b).anonymous/1024, memoryOf(b, active.cmd.Process.Pid).anonymous/1024)
	}
	memories("with two keys")

	var ours, theirs keyNumbers
	dir, _ := startAgent(b, p, leader)
	var direct, agent, peer []verbs
	for _, c := range clientsOf(p, leader, 32) {
		direct, peer = append(direct, apiVerbs(c, &ours)), append(peer, transitVerbs(bao.client(active), &theirs))
		agent = append(agent, transitVerbs(transit{http: socketClient(filepath.Join(dir, "vault")), url: "http://localhost"}, &ours))
	}
	rate := func(callers []verbs, count int, verb func(verbs) func(context.Context) error) float64 {
		began := time.Now()
		spread(b, callers, count, func(v verbs, _ int) error { return verb(v)(b.Context()) })
		return float64(count) / time.Since(began).Seconds()
	}
	// between is called after our turn, so that OpenBao's does not share the processors with what is left of ours.
	compare := func(what string, side []verbs, callers, count int, verb func(verbs) func(context.Context) error, between func()) {
		var here, there, ratios []float64
		for range 8 {
			h := rate(side[:callers], count, verb)
			between()
			t := rate(peer[:callers], count, verb)
			here, there, ratios = append(here, h), append(there, t), append(ratios, h/t)
		}
		figure(fmt.Sprintf("%s, %d at a time, a second: ours, OpenBao's, ratio", what, callers), "%.0f  %.0f  %.2f",
			median(here[1:]), median(there[1:]), median(ratios[1:])) // the first round opens the connections
	}
	signs, encrypts := func(v verbs) func(context.Context) error { return v.sign }, func(v verbs) func(context.Context) error { return v.encrypt }
	for callers, count := range map[int]int{1: 1000, 32: 4000} {
		compare("sign", direct, callers, count, signs, func() {})
		compare("sign through the agent", agent, callers, count, signs, func() {})
		compare("encrypt 1 KiB", direct, callers, count, encrypts, func() {})
	}
	for _, load := range []struct{ callers, count int }{{1, 150}, {8, 400}, {32, 700}} {
		compare("create", direct, load.callers, load.count, func(v verbs) func(context.Context) error { return v.create },
			func() { awaitCovered(p, b, int(ours.Load())) })
	}
	memories(fmt.Sprintf("with %d keys", ours.Load()))
	compareFailover(b, p, bao, &ours, &theirs)
	b.ReportMetric(0, "ns/op")
}

func socketClient(path string) *http.Client {
	return &http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}}
}

// compareFailover kills each side's leader, and times how long the other nodes take until one signs, and until one makes a key.
func compareFailover(b *testing.B, p *proctest.Cluster, bao *openBao, ours, theirs *keyNumbers) {
	// outage asks the survivors in turn until each verb has succeeded.
	outage := func(kill func(), survivors []verbs) (noSign, noCreate float64) {
		for _, v := range survivors { // opens the connections
			proctest.Eventually(b, "a follower signs", v.sign)
		}
		killed := time.Now()
		kill()
		until := func(verb func(verbs) func(context.Context) error, took *float64) func() error {
			return func() error {
				for i := 0; time.Since(killed) < proctest.SettleTime; i++ {
					ctx, cancel := context.WithTimeout(b.Context(), time.Second)
					err := verb(survivors[i%len(survivors)])(ctx)
					if cancel(); err == nil {
						*took = time.Since(killed).Seconds()
						return nil
					}
					time.Sleep(5 * time.Millisecond)
				}
				return errors.New("no node takes over")
			}
		}
		var asking errgroup.Group
		asking.Go(until(func(v verbs) func(context.Context) error { return v.sign }, &noSign))
		asking.Go(until(func(v verbs) func(context.Context) error { return v.create }, &noCreate))
		must(b, asking.Wait())
		return noSign, noCreate
	}
	var times [4][]float64
	for range 3 {
		leader, active := p.Leader(), bao.leader()
		var followers, standbys []verbs
		for i := range 3 {
			if n := p.Nodes[i]; n != leader {
				followers = append(followers, apiVerbs(p.NewClient(n), ours))
			}
			if n := bao.nodes[i]; n != active {
				standbys = append(standbys, transitVerbs(bao.client(n), theirs))
			}
		}
		noSign, noCreate := outage(leader.Kill, followers)
		leader.Start()
		p.AwaitReady()
		theirSign, theirCreate := outage(active.kill, standbys)
		bao.start(active)
		bao.open(active)
		bao.awaitHealthy()
		for i, took := range []float64{noSign, theirSign, noCreate, theirCreate} {
			times[i] = append(times[i], took)
		}
	}
	figure("leader killed, s until a signature: ours, OpenBao's", "%.3f  %.3f", median(times[0]), median(times[1]))
	figure("leader killed, s until a new key: ours, OpenBao's", "%.3f  %.3f", median(times[2]), median(times[3]))
}
