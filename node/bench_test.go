package node_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Every benchmark here also measures its limit: what the machine does without a
// custodian. Only the ratio of the two is meaningful.

// beside measures the limit and the product in turn, so that both run under the same
// conditions. It reports the median of each and of their ratio.
func beside(b *testing.B, rounds int, limit, product func() (perSecond float64)) {
	var limits, products, ratios []float64
	for range b.N {
		for range rounds {
			l, p := limit(), product()
			limits, products, ratios = append(limits, l), append(products, p), append(ratios, p/l)
		}
	}
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(median(limits), "limit/s")
	b.ReportMetric(median(products), "product/s")
	b.ReportMetric(median(ratios), "ratio")
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// BenchmarkSignP256 signs through the public API, on one goroutine and on one for each
// processor. The limit is crypto/ecdsa.
func BenchmarkSignP256(b *testing.B) {
	bare, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		b.Fatal(err)
	}
	// Like a daemon by default, it logs at level Info, which includes the use of keys.
	c := nodetest.StartWith(b, 1, nodetest.Options{Logger: slog.New(slog.NewTextHandler(io.Discard, nil))})
	key, err := c.Members[0].CreateKey(b.Context(), node.KeySpec{Name: "bench", Type: hsm.ECDSAP256})
	if err != nil {
		b.Fatal(err)
	}
	for _, goroutines := range []int{1, runtime.GOMAXPROCS(0)} {
		b.Run(fmt.Sprintf("goroutines=%d", goroutines), func(b *testing.B) {
			signs := func(signer crypto.Signer) func() float64 {
				return func() float64 {
					return rate(b, 20_000, goroutines, func() error {
						_, err := signer.Sign(rand.Reader, clustertest.Digest[:], crypto.SHA256)
						return err
					})
				}
			}
			beside(b, 9, signs(bare), signs(key))
		})
	}
}

// BenchmarkCreateP256 makes keys with different numbers of concurrent writers at the
// leader, in a cluster of three with its data on disk. The limit is an entry of the same
// size in a bare Raft group of three with raft-boltdb.
func BenchmarkCreateP256(b *testing.B) {
	l := startCreates(b)
	entry := make([]byte, createSize(b, l.leader.Node))
	rand.Read(entry)
	bare := startBareRaft(b, 3, nothingMachine{})
	b.Logf("an entry has %d bytes", len(entry))
	for _, load := range []struct{ writers, writes int }{{1, 200}, {8, 1000}, {64, 4000}} {
		b.Run(fmt.Sprintf("writers=%d", load.writers), func(b *testing.B) {
			beside(b, 7, func() float64 {
				l.awaitCovered()
				return rate(b, load.writes, load.writers, func() error { return bare.apply(entry) })
			}, func() float64 { return rate(b, load.writes, load.writers, l.create) })
		})
	}
}

// BenchmarkCoverage makes keys with 64 writers: first while no other device loads keys,
// then while the others load as many keys as are made. "covered" is the number of keys
// per second that are made and are in every device.
func BenchmarkCoverage(b *testing.B) {
	const keys, writers, rounds = 2000, 64, 3
	l := startCreates(b)
	var deferred, running, covered []float64
	for range b.N {
		for range rounds {
			l.awaitCovered()
			taken := l.takeNone()
			deferred = append(deferred, rate(b, keys, writers, l.create))
			close(taken)
			running = append(running, rate(b, keys, writers, l.create))
			l.awaitCovered()
			covered = append(covered, rate(b, 1, 1, func() error {
				rate(b, keys, writers, l.create)
				l.awaitCovered()
				return nil
			})*keys)
		}
	}
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(median(deferred), "deferred/s")
	b.ReportMetric(median(running), "running/s")
	b.ReportMetric(median(covered), "covered/s")
}

// creates is a cluster of three with its data on disk that has one key, bench/1.
type creates struct {
	*nodetest.Cluster
	leader *nodetest.Member
	number atomic.Int64
}

func startCreates(b *testing.B) *creates {
	l := &creates{Cluster: nodetest.StartWith(b, 3, nodetest.Options{Dir: b.TempDir()})}
	l.leader = l.Leader()
	if err := l.create(); err != nil {
		b.Fatal(err)
	}
	return l
}

func (l *creates) create() error {
	_, err := l.leader.CreateKey(l.T.Context(), node.KeySpec{Name: fmt.Sprintf("bench/%d", l.number.Add(1)), Type: hsm.ECDSAP256})
	return err
}

// awaitCovered waits until every member's device holds every version.
func (l *creates) awaitCovered() {
	l.T.Helper()
	l.Eventually("devices hold every key", func() bool { return covered(l.leader.Node) })
}

// takeNone makes the followers' devices wait with every key until the channel is closed.
func (l *creates) takeNone() chan struct{} {
	taken := make(chan struct{})
	for _, m := range l.Members {
		if m != l.leader {
			m.Device.Hook(func(call hsmtest.Call) {
				if call.Op == hsmtest.OpUnwrap {
					<-taken
				}
			}, nil)
		}
	}
	return taken
}

// rate returns how many writes per second succeed with this number of writers.
func rate(b *testing.B, writes, writers int, one func() error) float64 {
	var left atomic.Int64
	left.Store(int64(writes))
	began := time.Now()
	var all sync.WaitGroup
	for range writers {
		all.Go(func() {
			for left.Add(-1) >= 0 {
				if err := one(); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	return float64(writes) / time.Since(began).Seconds()
}

// covered reports whether every member's device holds every version.
func covered(n *node.Node) bool {
	view := n.View()
	counts := view.VersionsPerNode()
	for m := range view.Members() {
		if counts[m.ID] != view.Count(fsm.TableVersions) {
			return false
		}
	}
	return true
}

// createSize returns the length in bytes of the command that made the newest key.
func createSize(b *testing.B, n *node.Node) int {
	view := n.View()
	key, ok := view.Key("bench/1")
	if !ok {
		b.Fatal("no key")
	}
	version, ok := view.Version(key.ID, 1)
	if !ok {
		b.Fatal("no version")
	}
	encoded, err := fsm.Encode(fsm.Command{
		Header: fsm.Header{Request: version.Request, Actor: fsm.Actor{Node: n.ID()}, Time: n.Now().UnixMilli()},
		Body:   &fsm.KeyCreate{Name: key.Name, Type: key.Type, Usage: key.Usage, Policy: key.Policy, Material: version.Material},
	})
	if err != nil {
		b.Fatal(err)
	}
	return len(encoded)
}

// bareRaft is a Raft group in this process, each member with a bbolt file.
type bareRaft []*raft.Raft

func startBareRaft(b *testing.B, count int, machine raft.FSM) bareRaft {
	b.Helper()
	var members bareRaft
	var servers []raft.Server
	var transports []*raft.InmemTransport
	for i := range count {
		id := fmt.Sprintf("bare-%d", i)
		address, transport := raft.NewInmemTransport(raft.ServerAddress(id))
		servers = append(servers, raft.Server{ID: raft.ServerID(id), Address: address})
		transports = append(transports, transport)
	}
	for i, server := range servers {
		for _, other := range transports {
			transports[i].Connect(other.LocalAddr(), other)
		}
		options := *bbolt.DefaultOptions
		options.NoFreelistSync = true
		store, err := raftboltdb.New(raftboltdb.Options{Path: filepath.Join(b.TempDir(), "log.db"), BoltOptions: &options})
		if err != nil {
			b.Fatal(err)
		}
		config := raft.DefaultConfig()
		config.LocalID, config.Logger = server.ID, hclog.NewNullLogger()
		config.SnapshotInterval = 100 * time.Millisecond // a snapshot for every 8,192 entries, as in a longer run
		member, err := raft.NewRaft(config, machine, store, store, raft.NewInmemSnapshotStore(), transports[i])
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() {
			member.Shutdown().Error()
			store.Close()
		})
		members = append(members, member)
	}
	if err := members[0].BootstrapCluster(raft.Configuration{Servers: servers}).Error(); err != nil {
		b.Fatal(err)
	}
	return members
}

// apply commits an entry at the member that leads.
func (g bareRaft) apply(entry []byte) error {
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
		for _, member := range g {
			if member.State() == raft.Leader && member.Apply(entry, time.Minute).Error() == nil {
				return nil
			}
		}
	}
	return errors.New("the bare group has no leader")
}

// nothingMachine is a state machine without a state.
type nothingMachine struct{}

func (nothingMachine) Apply(*raft.Log) any                 { return nil }
func (nothingMachine) Snapshot() (raft.FSMSnapshot, error) { return nothingMachine{}, nil }
func (nothingMachine) Restore(r io.ReadCloser) error       { return r.Close() }
func (nothingMachine) Persist(s raft.SnapshotSink) error   { return s.Close() }
func (nothingMachine) Release()                            {}

// BenchmarkRestore replaces a dead device by a blank one, and counts how many keys per
// second come back, each proven. The limit is the device alone: it unwraps the same keys
// and signs once with each.
func BenchmarkRestore(b *testing.B) {
	for _, size := range []struct{ keys, rounds int }{{1000, 5}, {10_000, 1}} {
		b.Run(fmt.Sprintf("keys=%d", size.keys), func(b *testing.B) { benchmarkRestore(b, size.keys, size.rounds) })
	}
}

func benchmarkRestore(b *testing.B, keys, rounds int) {
	f := clustertest.Start(b, 3, nodetest.Options{Dir: b.TempDir()})
	m := f.Follower()
	var number atomic.Int64
	rate(b, keys, 64, func() error {
		_, err := f.Leader().CreateKey(b.Context(), node.KeySpec{Name: fmt.Sprintf("bench/%d", number.Add(1)), Type: hsm.ECDSAP256})
		return err
	})
	f.Eventually("devices hold every key", func() bool { return covered(m.Node) })
	var ceremonies []float64
	beside(b, rounds, func() float64 {
		const first = 30_000
		var versions []*fsm.Version
		for v := range m.View().AllVersions(fsm.VersionRef{}) {
			versions = append(versions, v)
		}
		began := time.Now()
		for i, v := range versions {
			slot := hsm.Slot(first + i)
			object, err := m.Device.Unwrap(b.Context(), slot, v.Material.Blob, hsm.Attributes{Label: "bench"})
			if err != nil {
				b.Fatal(err)
			}
			signature, err := m.Device.Sign(b.Context(), slot, clustertest.Digest[:], hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
			if err != nil || !ecdsa.VerifyASN1(object.Public.(*ecdsa.PublicKey), clustertest.Digest[:], signature) {
				b.Fatalf("%v", err)
			}
		}
		if err := m.Device.Sync(b.Context()); err != nil {
			b.Fatal(err)
		}
		return float64(keys) / time.Since(began).Seconds()
	}, func() float64 {
		m.Crash()
		m.NewDevice()
		m.Start()
		f.Leader()
		began := time.Now()
		f.Provision(m)
		ceremonies = append(ceremonies, time.Since(began).Seconds())
		already, proven := m.RestoreProgress().Done, time.Now()
		for m.RestoreProgress().Done < keys {
			time.Sleep(time.Millisecond)
		}
		return float64(keys-already) / time.Since(proven).Seconds()
	})
	b.ReportMetric(median(ceremonies), "ceremony-s")
}
