package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/demo"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// BenchmarkKeys makes keys in a cluster of three nodes. It reports the time for a backup, a
// restart of one node, a cold start of all, and a list. It also reports the memory without
// keys, with all keys, and after the cold start.
func BenchmarkKeys(b *testing.B) {
	for _, count := range []int{1000, 10_000, 100_000} {
		b.Run(fmt.Sprintf("keys=%d", count), func(b *testing.B) {
			for range b.N {
				benchmarkKeys(b, count)
			}
			b.ReportMetric(0, "ns/op")
		})
	}
}

func benchmarkKeys(b *testing.B, count int) {
	p := proctest.StartCluster(b, 3, asBuilt)
	n := p.Nodes[0]
	idle := settledMemory(n, b)
	b.ReportMetric(idle.anonymous/1024, "idle-anonymous-MiB")
	b.ReportMetric(idle.file/1024, "idle-file-MiB")

	began := time.Now()
	makeKeys(p, b, count)
	b.ReportMetric(float64(count)/time.Since(began).Seconds(), "creates/s")
	awaitCovered(p, b, count)
	b.ReportMetric(float64(count)/time.Since(began).Seconds(), "covered/s")
	full := settledMemory(n, b)
	b.ReportMetric(full.anonymous/1024, "anonymous-MiB")
	b.ReportMetric(full.file/1024, "file-MiB")
	b.ReportMetric(full.peak/1024, "peak-MiB")
	b.ReportMetric((full.anonymous-idle.anonymous)/float64(count), "KiB/key")

	began = time.Now()
	p.Nodectl(nil, "cluster", "backup", "--out", p.Path("backup"))
	b.ReportMetric(time.Since(began).Seconds(), "backup-s")
	file, err := os.Stat(p.Path("backup"))
	if err != nil {
		b.Fatal(err)
	}
	b.ReportMetric(float64(file.Size())/(1<<20), "backup-MiB")

	n.Stop()
	began = time.Now()
	n.Start()
	n.AwaitHealth(isReady)
	b.ReportMetric(time.Since(began).Seconds(), "restart-s")
	for _, n := range p.Nodes {
		n.Stop()
	}
	began = time.Now()
	for _, n := range p.Nodes {
		n.Start()
	}
	p.AwaitReady()
	b.ReportMetric(time.Since(began).Seconds(), "cold-start-s")
	started := settledMemory(n, b)
	b.ReportMetric(started.anonymous/1024, "started-anonymous-MiB")
	b.ReportMetric((started.anonymous-idle.anonymous)/float64(count), "started-KiB/key")

	began = time.Now()
	listed := 0
	for _, err := range p.Client().Keys(b.Context(), api.KeyListQuery{Limit: api.MaxPage}) {
		if err != nil {
			b.Fatal(err)
		}
		listed++
	}
	b.ReportMetric(time.Since(began).Seconds(), "list-s")
	if listed != count {
		b.Errorf("%d keys listed of %d", listed, count)
	}
}

func isReady(h api.Health) bool { return h.Ready && h.Quorum }

func makeKeys(p *proctest.Cluster, b *testing.B, count int) {
	var next atomic.Int64
	var working sync.WaitGroup
	for range 32 {
		c := p.Client()
		working.Go(func() {
			for i := next.Add(1); i <= int64(count); i = next.Add(1) {
				if _, err := c.CreateKey(b.Context(), api.KeyCreateRequest{Name: fmt.Sprintf("bench/%06d", i), Type: "ecdsa-p256"}); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	working.Wait()
}

// awaitCovered waits until every node's device holds this many keys. It has no time limit of
// its own.
func awaitCovered(p *proctest.Cluster, b *testing.B, count int) {
	for _, n := range p.Nodes {
		c := p.Client(n)
		for {
			held, err := heldBy(b.Context(), c, n)
			if err == nil && held >= count {
				break
			}
			select {
			case <-time.After(demo.PollEvery):
			case <-b.Context().Done():
				b.Fatal(errors.Join(err, fmt.Errorf("%s holds %d", n.Name, held)))
			}
		}
	}
}

func heldBy(ctx context.Context, c *client.Client, n *proctest.Node) (int, error) {
	var d api.DeviceDetails
	_, err := c.Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d)
	return d.Keys, err
}
