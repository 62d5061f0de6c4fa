package node_test

import (
	"bytes"
	"fmt"
	"io"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// BenchmarkHost writes a host's own entries, of 512 bytes, into a log that it shares with
// its custodians, which have a thousand keys. The limit is the same host without
// custodians. So the difference is the cost of the tag of an entry and of the custodians'
// section in each snapshot.
func BenchmarkHost(b *testing.B) {
	f := clustertest.Start(b, 1, nodetest.Options{Hosted: true})
	for i := range 1000 {
		if _, err := f.Members[0].CreateKey(b.Context(), node.KeySpec{Name: fmt.Sprint(i), Type: hsm.ECDSAP256}); err != nil {
			b.Fatal(err)
		}
	}
	var section bytes.Buffer
	if _, err := f.Members[0].Embedder.Replica.Snapshot().WriteTo(&section); err != nil {
		b.Fatal(err)
	}
	shared := &sharedMachine{replica: node.NewReplica()}
	if err := shared.replica.Restore(&section); err != nil {
		b.Fatal(err)
	}
	for _, writers := range []int{1, 64} {
		b.Run(fmt.Sprintf("writers=%d", writers), func(b *testing.B) {
			alone, custodians := startBareRaft(b, 1, nothingMachine{}), startBareRaft(b, 1, shared)
			entry := make([]byte, 512)
			writes := func(log bareRaft) func() float64 {
				return func() float64 { return rate(b, 300*writers, writers, func() error { return log.apply(entry) }) }
			}
			beside(b, 15, writes(alone), writes(custodians))
		})
	}
}

// sharedMachine is nothingMachine with custodians.
type sharedMachine struct {
	nothingMachine
	replica *node.Replica
}

func (m *sharedMachine) Apply(entry *raft.Log) any {
	if entry.Data[0] == 'c' {
		return m.replica.Apply(entry.Index, entry.Data[1:])
	}
	return m.nothingMachine.Apply(entry)
}

func (m *sharedMachine) Snapshot() (raft.FSMSnapshot, error) {
	return sharedSnapshot{custody: m.replica.Snapshot()}, nil
}

type sharedSnapshot struct {
	nothingMachine
	custody io.WriterTo
}

func (s sharedSnapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := s.custody.WriteTo(sink); err != nil {
		sink.Cancel()
		return err
	}
	return sink.Close()
}
