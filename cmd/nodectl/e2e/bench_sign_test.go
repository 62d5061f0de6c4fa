package e2e

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// signLoad is a number of requests from a number of clients, each with a connection of its own.
// Each request asks for batch P-256 signatures. With callers, each request is a call of
// Key.Sign, from that many goroutines which share a client.
type signLoad struct{ clients, callers, batch, requests int }

var signLoads = []signLoad{{1, 0, 1, 4000}, {8, 0, 1, 8000}, {32, 0, 1, 8000}, {8, 0, 100, 400}, {1, 0, api.MaxInputs, 40},
	{1, 1, 1, 4000}, {1, 8, 1, 8000}, {1, 32, 1, 16000}}

func (l signLoad) String() string {
	if l.callers > 0 {
		return fmt.Sprintf("clients=%d/callers=%d", l.clients, l.callers)
	}
	return fmt.Sprintf("clients=%d/batch=%d", l.clients, l.batch)
}

// BenchmarkAPISign asks one of three nodes for P-256 signatures, and reports the processor time
// that one costs the node. For comparison it measures in turn the cost of plain crypto/ecdsa in
// this process.
func BenchmarkAPISign(b *testing.B) {
	p := proctest.StartCluster(b, 3, asBuilt)
	n := p.Nodes[0]
	if _, err := p.Client(n).CreateKey(b.Context(), api.KeyCreateRequest{Name: "bench", Type: "ecdsa-p256"}); err != nil {
		b.Fatal(err)
	}
	bare, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		b.Fatal(err)
	}
	digest := sha256.Sum256([]byte("bench"))
	for _, load := range signLoads {
		b.Run(load.String(), func(b *testing.B) {
			var limits, costs, ratios, rates []float64
			var times []time.Duration
			for range b.N {
				for range 7 {
					limit := processorCost(b, os.Getpid(), 20_000, func() {
						for range 20_000 {
							if _, err := ecdsa.SignASN1(rand.Reader, bare, digest[:]); err != nil {
								b.Fatal(err)
							}
						}
					})
					began := time.Now()
					signatures := load.requests * load.batch
					cost := processorCost(b, n.Cmd.Process.Pid, signatures, func() { times = append(times, load.ask(b, p, n)...) })
					rates = append(rates, float64(signatures)/time.Since(began).Seconds())
					limits, costs, ratios = append(limits, limit), append(costs, cost), append(ratios, cost/limit)
				}
			}
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(median(limits), "limit-cpu-us")
			b.ReportMetric(median(costs), "cpu-us")
			b.ReportMetric(median(ratios), "of-limit")
			b.ReportMetric(median(rates), "signatures/s")
			slices.Sort(times)
			b.ReportMetric(float64(times[len(times)/2].Microseconds()), "p50-us")
			b.ReportMetric(float64(times[len(times)*99/100].Microseconds()), "p99-us")
		})
	}
}

// ask sends all requests of the clients to the node, and returns how long each took.
func (l signLoad) ask(b *testing.B, p *proctest.Cluster, n *proctest.Node) []time.Duration {
	times := make([]time.Duration, l.requests)
	var next atomic.Int64
	var working sync.WaitGroup
	for range l.clients {
		c, err := client.New(p.ClientConfig(n))
		if err != nil {
			b.Fatal(err)
		}
		defer c.Close()
		one := l.asks(b, c)
		for range max(l.callers, 1) {
			working.Go(func() {
				for i := next.Add(1) - 1; i < int64(l.requests); i = next.Add(1) - 1 {
					began := time.Now()
					if err := one(); err != nil {
						b.Error(err)
						return
					}
					times[i] = time.Since(began)
				}
			})
		}
	}
	working.Wait()
	return times
}

// asks returns a function that makes one request of a client, or one call of a caller.
func (l signLoad) asks(b *testing.B, c *client.Client) func() error {
	digest := sha256.Sum256([]byte("bench"))
	if l.callers > 0 {
		key, err := c.Key(b.Context(), "bench")
		if err != nil {
			b.Fatal(err)
		}
		return func() error {
			_, err := key.Sign(nil, digest[:], crypto.SHA256)
			return err
		}
	}
	request := api.SignRequest{Key: "bench", Inputs: slices.Repeat([][]byte{digest[:]}, l.batch), Hash: api.SHA256}
	return func() error {
		var response api.SignResponse
		if _, err := c.Do(b.Context(), api.KeySign, request, &response); err != nil {
			return err
		}
		if len(response.Signatures) != l.batch {
			return errors.New("not every input was signed")
		}
		return nil
	}
}
