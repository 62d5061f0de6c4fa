package e2e

import (
	"crypto/sha256"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// againstVariable names another build of nodectl, with which benchmarks compare this one.
const againstVariable = "KEYCUSTODIAN_BENCH_AGAINST"

// builds are two clusters of three nodes. One runs another build of nodectl, the other this one.
type builds struct{ other, this *proctest.Cluster }

// startBuilds starts both clusters.
func startBuilds(b *testing.B) builds {
	b.Helper()
	program := os.Getenv(againstVariable)
	if program == "" {
		b.Skipf("%s names no other build of nodectl", againstVariable)
	}
	return builds{
		other: proctest.StartCluster(b, 3, func(p *proctest.Cluster) { p.Program = program }),
		this:  proctest.StartCluster(b, 3, asBuilt),
	}
}

// cost is what a number of operations took of a cluster.
type cost struct {
	rate      float64 // operations a second
	processor float64 // µs of processor time that all nodes together used for one
}

// measureCost measures do, which makes this many operations.
func measureCost(p *proctest.Cluster, b *testing.B, operations int, do func()) cost {
	before, began := clusterTime(b, p), time.Now()
	do()
	took := time.Since(began)
	return cost{float64(operations) / took.Seconds(), float64((clusterTime(b, p) - before).Nanoseconds()) / 1000 / float64(operations)}
}

// compare measures both clusters alternately. It reports the medians of this build's figures,
// and of their ratios to the other build's in the same round.
func (s builds) compare(b *testing.B, rounds int, measure func(*proctest.Cluster) cost) {
	b.Helper()
	var rates, processor, ofRate, ofProcessor []float64
	for round := range rounds * b.N {
		var other, this cost
		if round%2 == 0 {
			other, this = measure(s.other), measure(s.this)
		} else {
			this, other = measure(s.this), measure(s.other)
		}
		rates, ofRate = append(rates, this.rate), append(ofRate, this.rate/other.rate)
		processor, ofProcessor = append(processor, this.processor), append(ofProcessor, this.processor/other.processor)
	}
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(median(rates), "/s")
	b.ReportMetric(median(ofRate), "of-other-rate")
	b.ReportMetric(median(processor), "cpu-us")
	b.ReportMetric(median(ofProcessor), "of-other-cpu")
}

// BenchmarkReleasedUse compares signatures and encryptions over the API with those of another
// build. There are 32 clients, each with its own connection and one request at a time.
func BenchmarkReleasedUse(b *testing.B) {
	const clients, requests, rounds = 32, 2000, 21
	digest := sha256.Sum256([]byte("bench"))
	s := startBuilds(b)
	callers := map[*proctest.Cluster][]*client.Client{}
	for _, p := range []*proctest.Cluster{s.other, s.this} {
		for name, kind := range map[string]string{"signs": "ecdsa-p256", "encrypts": "aes-256"} {
			if _, err := p.Client(p.Nodes[0]).CreateKey(b.Context(), api.KeyCreateRequest{Name: name, Type: kind}); err != nil {
				b.Fatal(err)
			}
		}
		for range clients {
			callers[p] = append(callers[p], p.NewClient(p.Nodes[0]))
		}
	}
	for _, use := range []struct {
		name, route string
		request     any
	}{
		{"sign", api.KeySign, api.SignRequest{Key: "signs", Inputs: [][]byte{digest[:]}, Hash: api.SHA256}},
		{"encrypt-4KiB", api.KeyEncrypt, api.EncryptRequest{Key: "encrypts", Plaintext: make([]byte, 4<<10)}},
	} {
		b.Run(use.name, func(b *testing.B) {
			all := func(p *proctest.Cluster, requests int) {
				var next atomic.Int64
				var working sync.WaitGroup
				for _, c := range callers[p] {
					working.Go(func() {
						for next.Add(1) <= int64(requests) {
							if _, err := c.Do(b.Context(), use.route, use.request, nil); err != nil {
								b.Error(err)
								return
							}
						}
					})
				}
				working.Wait()
			}
			all(s.other, clients) // opens the connections
			all(s.this, clients)
			s.compare(b, rounds, func(p *proctest.Cluster) cost {
				return measureCost(p, b, requests, func() { all(p, requests) })
			})
		})
	}
}
