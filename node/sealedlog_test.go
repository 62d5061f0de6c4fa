package node_test

import (
	"context"
	"encoding/binary"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/envelope"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// dataKeys is a table of wrapped data keys.
type dataKeys struct {
	mu   sync.Mutex
	rows map[[16]byte][]byte
}

// Put implements envelope.Store.
func (k *dataKeys) Put(_ context.Context, id [16]byte, wrapped []byte) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.rows == nil {
		k.rows = map[[16]byte][]byte{}
	}
	k.rows[id] = wrapped
	return nil
}

// Get implements envelope.Store.
func (k *dataKeys) Get(_ context.Context, id [16]byte) ([]byte, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if wrapped, ok := k.rows[id]; ok {
		return wrapped, nil
	}
	return nil, errors.New("no such data key")
}

// keyAge is how long a data key stays in memory.
const keyAge = 2 * time.Second

// sealer returns a sealer that uses the key of this name.
func (k *dataKeys) sealer(t *testing.T, custodian *node.Node, key string) *envelope.Sealer {
	t.Helper()
	s, err := envelope.New(envelope.Config{Custodian: custodian, Key: key, Store: k, KeyAge: keyAge})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// sealedLog is a program's log that encrypts new entries with a key of the cluster, also those with
// which a leader begins. The wrapped data keys are next to the log.
type sealedLog struct {
	*raft.InmemStore
	keys   dataKeys
	on     atomic.Bool
	sealer *envelope.Sealer
}

func entryPlace(index uint64) []byte { return binary.BigEndian.AppendUint64(nil, index) }

// sealedEntry marks an entry that is encrypted.
const sealedEntry = "sealed"

// GetLog implements raft.LogStore.
func (s *sealedLog) GetLog(index uint64, entry *raft.Log) error {
	err := s.InmemStore.GetLog(index, entry)
	if err == nil && string(entry.Extensions) == sealedEntry {
		entry.Extensions = nil
		entry.Data, err = s.sealer.Open(context.Background(), entry.Data, entryPlace(index))
	}
	return err
}

// StoreLog implements raft.LogStore.
func (s *sealedLog) StoreLog(entry *raft.Log) error { return s.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements raft.LogStore.
func (s *sealedLog) StoreLogs(entries []*raft.Log) error {
	if !s.on.Load() {
		return s.InmemStore.StoreLogs(entries)
	}
	var sealed []*raft.Log
	for _, entry := range entries {
		own := *entry
		var err error
		if own.Data, err = s.sealer.Seal(context.Background(), entry.Data, entryPlace(entry.Index)); err != nil {
			return err
		}
		own.Extensions = []byte(sealedEntry)
		sealed = append(sealed, &own)
	}
	return s.InmemStore.StoreLogs(sealed)
}

// startSealed starts a group with custodians, whose log is encrypted with a key of their cluster.
func startSealed(t *testing.T) *programs {
	t.Helper()
	g, _ := startSealedCluster(t)
	return g
}

func startSealedCluster(t *testing.T) (*programs, *nodetest.Cluster) {
	t.Helper()
	g := startPrograms(t)
	g.kill(g.members...)
	var nodes []*node.Node
	for _, p := range g.members {
		p.sealed = &sealedLog{InmemStore: p.log}
		g.start(p, true)
		nodes = append(nodes, p.node)
	}
	c := nodetest.Begin(t, nodes...)
	if _, err := g.leader().node.CreateKey(t.Context(), node.KeySpec{Name: "log", Type: hsm.AES256}); err != nil {
		t.Fatal(err)
	}
	for _, p := range g.members {
		g.eventually(p.name+" keeps the key", func() bool {
			_, err := p.node.Key(t.Context(), "log")
			return err == nil && p.node.KeepState(t.Context()) == nil
		})
		p.sealed.on.Store(true)
	}
	g.write("encrypted")
	return g, c
}

// After all processes were down, the first entry of the new leader needs the key, and everything
// that the custodians agree on needs that entry.
func TestALogThatNeedsAKeyStartsAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		for _, away := range []time.Duration{0, 48 * time.Hour} {
			g.kill(g.members...)
			g.pass(away)
			for _, p := range g.members {
				g.start(p, true)
			}
			g.write("after " + away.String())
		}
	})
}

// The same without a restart: nobody had a quorum for longer than the policy allows, and the data
// key has left the memory.
func TestALogThatNeedsAKeyOutlivesALongPartition(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		for _, p := range g.members {
			g.network.Isolate(p.host)
		}
		virtualtime.Sleep(time.Minute)
		g.pass(48 * time.Hour)
		g.network.HealAll()
		g.write("together again")
	})
}

// A member that was away stores what the others have written since.
func TestAMemberWhoseLogNeedsAKeyComesBack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		for _, p := range g.members {
			g.kill(p)
			g.write("without " + p.name)
			virtualtime.Sleep(2 * keyAge)
			g.pass(48 * time.Hour)
			g.start(p, true)
			g.write("with " + p.name)
		}
	})
}

// A data key may be wrapped under a version that is some moments old when the power fails. The
// host has kept the state with that version before it stored the data key.
func TestALogUnderANewVersionStartsAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := startSealed(t)
		if _, err := g.leader().node.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "log"}); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(2 * keyAge)
		g.write("under version 2")
		g.kill(g.members...)
		for _, p := range g.members {
			g.start(p, true)
		}
		g.write("again")
	})
}

// All processes stop after each step of a rekey, and the log still opens.
func TestALogThatNeedsAKeyOutlivesARekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, c := startSealedCluster(t)
		for step := ""; step != api.RekeyDone; step = clustertest.RekeyStatus(c).Step {
			clustertest.RekeyStep(c)
			g.kill(g.members...)
			for i, p := range g.members {
				g.start(p, true)
				c.Members[i].Node = p.node
			}
			g.write("after " + step)
		}
	})
}
