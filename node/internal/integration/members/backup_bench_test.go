package members_test

import (
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

var benchmarkKeys = flag.Int64("keys", 1000, "number of keys with which BenchmarkBackupCost starts to measure")

// BenchmarkBackupCost measures continuous creates with and without backups, by turns. In a turn with backups, each
// of three nodes writes one, and a remote caller fetches and verifies another. That happens at most once in
// backuppolicy.Delay, so %cost is the time lost in such turns as a share of their delays. %bound is the cost if
// no key at all were created during backups.
//
// In one run on two virtual cores, with software devices and P-256 keys, this command measured a cost of 0.5 %:
//
//	go test -run '^$' -bench BackupCost -benchtime 1x ./node/internal/integration/members -keys 100000
func BenchmarkBackupCost(b *testing.B) {
	const turns = 4
	dir := b.TempDir()
	c := nodetest.StartWith(b, 3, nodetest.Options{Dir: b.TempDir()})
	leader := c.Leader()
	remote := clustertest.Dial(c, c.Operators[0], leader)
	defer remote.Close()
	check := func(err error) {
		if err != nil {
			b.Error(err)
		}
	}

	var created atomic.Int64
	var stop atomic.Bool
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop.Store(true)
	for range 32 {
		writers.Go(func() {
			for !stop.Load() && !b.Failed() {
				_, err := leader.CreateKey(b.Context(), node.KeySpec{Name: fmt.Sprint("k", created.Add(1)), Type: hsm.ECDSAP256})
				check(err)
			}
		})
	}
	for created.Load() < *benchmarkKeys && !b.Failed() {
		time.Sleep(10 * time.Millisecond)
	}

	var with, without int64
	var busy, delays time.Duration
	for range turns {
		delays += backuppolicy.Delay(leader.View())
		began, before := time.Now(), created.Load()
		var backups sync.WaitGroup
		for _, m := range c.Members {
			scheduler := backup.New(clustertest.LocalOf(m.Node), backup.Schedule{Dir: dir, Every: 24 * time.Hour, Keep: 2}, m.Host)
			backups.Go(func() {
				check(backup.WriteFileForTest(b.Context(), scheduler, m.Name, began))
				check(backup.PruneForTest(scheduler, m.Name, began))
			})
		}
		check(remote.ClusterBackup(b.Context(), func(r io.Reader) error {
			_, err := fsm.VerifyBackup(r)
			return err
		}))
		backups.Wait()
		took, between := time.Since(began), created.Load()
		time.Sleep(took)
		with, without, busy = with+between-before, without+created.Load()-between, busy+took
	}

	files, err := filepath.Glob(filepath.Join(dir, "*"))
	clustertest.Must(b, err)
	var size int64
	for _, file := range files {
		info, err := os.Stat(file)
		clustertest.Must(b, err)
		size += info.Size()
	}
	bound := 100 * busy.Seconds() / delays.Seconds()
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(float64(with)/busy.Seconds(), "with/s")
	b.ReportMetric(float64(without)/busy.Seconds(), "without/s")
	b.ReportMetric(bound*(1-float64(with)/float64(without)), "%cost")
	b.ReportMetric(bound, "%bound")
	b.ReportMetric(float64(created.Load()), "keys")
	b.ReportMetric(float64(len(files)), "files")
	b.ReportMetric(float64(size)/(1<<20), "MiB")
}
