package fsm_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"runtime"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// creates encodes n commands that create P-256 keys, numbered from first. As in a
// real cluster, the bytes of requests and keys are random.
func (l *lab) creates(first, n int) [][]byte {
	l.t.Helper()
	log := make([][]byte, 0, n)
	for i := range n {
		create := l.keyCreate(fmt.Sprintf("bench/%07d", first+i))
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err == nil {
			create.Material.Public, err = x509.MarshalPKIXPublicKey(key.Public())
		}
		if err != nil {
			l.t.Fatal(err)
		}
		create.Type, create.Material.Blob = hsm.ECDSAP256, make([]byte, 366) // see hsm/keyblob
		c := l.as(l.nodes[0], l.nodes[0], create)
		if _, err := rand.Read(c.Request[:]); err != nil {
			l.t.Fatal(err)
		}
		encoded, err := fsm.Encode(c)
		if err != nil {
			l.t.Fatal(err)
		}
		log = append(log, encoded)
	}
	return log
}

func (l *lab) applyAll(log [][]byte) {
	l.t.Helper()
	for _, command := range log {
		l.index++
		if r := l.machine.Apply(l.index, command); r.Err != nil || r.Fatal != nil {
			l.t.Fatalf("%+v", r)
		}
	}
}

// withKeys returns a cluster of three with this many keys, and how much memory a key takes.
func withKeys(b *testing.B, keys int) (*lab, float64) {
	b.Helper()
	l := ready(b, 3)
	l.log = nil
	before := liveHeap()
	for first := 0; first < keys; first += 1000 {
		l.applyAll(l.creates(first, 1000))
	}
	return l, float64(liveHeap()-before) / float64(keys)
}

func liveHeap() uint64 {
	runtime.GC()
	runtime.GC() // the second also sweeps what pools kept
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return stats.HeapAlloc
}

// BenchmarkApply creates a key in a state that already has many.
func BenchmarkApply(b *testing.B) {
	for _, keys := range []int{10_000, 100_000} {
		b.Run(fmt.Sprintf("keys=%d", keys), func(b *testing.B) {
			l, live := withKeys(b, keys)
			made := keys
			b.Run("create", func(b *testing.B) {
				log := l.creates(made, b.N)
				made += b.N
				b.ReportAllocs()
				b.ResetTimer()
				l.applyAll(log)
				b.ReportMetric(live, "live-B/key")
			})
		})
	}
}

// BenchmarkSnapshot writes and reads, in memory, the state of a cluster with many P-256 keys.
func BenchmarkSnapshot(b *testing.B) {
	for _, keys := range []int{10_000, 100_000} {
		b.Run(fmt.Sprintf("keys=%d", keys), func(b *testing.B) {
			l, _ := withKeys(b, keys)
			var snapshot []byte
			b.Run("write", func(b *testing.B) {
				for b.Loop() {
					snapshot = written(b, l.machine)
				}
				b.ReportMetric(float64(len(snapshot))/(1<<20), "MiB")
			})
			b.Run("read", func(b *testing.B) {
				for b.Loop() {
					if err := fsm.New().Restore(bytes.NewReader(snapshot)); err != nil {
						b.Fatal(err)
					}
				}
			})
		})
	}
}
