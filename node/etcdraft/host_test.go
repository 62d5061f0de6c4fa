package etcdraft_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/etcdraft"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	tickTime     = 50 * time.Millisecond
	electionTick = 10
)

// group is a program of several members under test, in one process. It compiles with versions 3.6
// and 3.7 of raft, whose messages have fields of other types: see value.
type group struct {
	t       *testing.T
	network *transport.Memory
	hosts   []*host
	*nodetest.Cluster

	mu      sync.Mutex
	cut     map[uint64]bool // members that reach no other one
	running map[uint64]peer
}

// peer is where a running member takes messages.
type peer struct {
	log   *etcdraft.Log
	inbox chan func()
}

// host is a member: its state is a counter, and that of its custodian. What is in storage, memory
// and device outlives a restart.
type host struct {
	*node.Node
	log     *etcdraft.Log
	group   *group
	id      uint64
	storage *raft.MemoryStorage
	memory  *node.Memory
	device  hsm.Device
	seal    []byte
	// meddle, if set, returns the Node that the Log gets instead of raft's.
	meddle func(raft.Node) raft.Node

	stop  context.CancelFunc // nil unless it runs
	loops sync.WaitGroup

	mu      sync.Mutex // held while an entry is applied
	replica *node.Replica
	count   uint64
	applied uint64
	config  *raftpb.ConfState // nil: as in the last snapshot
}

func startGroup(t *testing.T, n int) *group {
	g := &group{t: t, network: transport.NewMemory(), cut: map[uint64]bool{}, running: map[uint64]peer{}}
	t.Cleanup(func() {
		for _, h := range g.hosts {
			if h.stop != nil {
				h.end()
			}
		}
		time.Sleep(time.Minute) // until the last timers of memberlist have ended
	})
	var peers []raft.Peer
	for i := range n {
		peers = append(peers, raft.Peer{ID: uint64(i + 1)})
	}
	var nodes []*node.Node
	for range n {
		h := g.add()
		h.start(peers)
		nodes = append(nodes, h.Node)
	}
	g.Cluster = nodetest.Begin(t, nodes...)
	return g
}

func (g *group) add() *host {
	h := &host{
		group: g, id: uint64(len(g.hosts) + 1), storage: raft.NewMemoryStorage(), memory: &node.Memory{},
		device: soft.NewMemory(soft.Options{}), seal: make([]byte, 32),
	}
	rand.Read(h.seal)
	g.hosts = append(g.hosts, h)
	return h
}

func nameOf(id uint64) string { return fmt.Sprintf("host-%d", id) }

func (h *host) address() string { return fmt.Sprintf("127.0.0.%d", h.id) }

// start starts a member; peers is only for the first start of a group.
func (h *host) start(peers []raft.Peer) {
	h.group.t.Helper()
	fail := func(err error) {
		if err != nil {
			h.group.t.Fatalf("%s: %v", nameOf(h.id), err)
		}
	}
	h.replica, h.count, h.applied, h.config = node.NewReplica(), 0, 0, nil
	snapshot, err := h.storage.Snapshot()
	fail(err)
	if !raft.IsEmptySnap(snapshot) {
		fail(h.restore(value[uint64](snapshot.Metadata.Index), snapshot.Data))
	}
	config := &raft.Config{
		ID: h.id, ElectionTick: electionTick, HeartbeatTick: 1, Storage: h.storage, Applied: h.applied, MaxSizePerMsg: 1 << 20, MaxInflightMsgs: 64,
		CheckQuorum: true, PreVote: true, StepDownOnRemoval: true, Logger: &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)},
	}
	var n raft.Node
	if peers != nil {
		n = raft.StartNode(config, peers)
	} else {
		n = raft.RestartNode(config)
	}
	if h.meddle != nil {
		n = h.meddle(n)
	}
	h.log, err = etcdraft.New(n, config, etcdraft.Options{Tag: tag, Name: nameOf})
	fail(err)
	h.replica.Attach(h.log)
	ctx, stop := context.WithCancel(context.Background())
	h.stop = stop
	self := peer{h.log, make(chan func(), 1000)}
	h.group.mu.Lock()
	h.group.running[h.id] = self
	h.group.mu.Unlock()
	h.loops.Go(func() { h.run(ctx) })
	h.loops.Go(func() { self.receive(ctx) })
	h.group.network.Resume(h.address())
	h.Node, err = node.Open(h.group.t.Context(), node.Config{
		Replica: h.replica, Memory: h.memory, Name: nameOf(h.id), Network: h.group.network.Host(h.address()), Listen: h.address() + ":7400", RemoveAfter: -1,
		Seal:   func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret(bytes.Clone(h.seal)), nil },
		Device: hsm.Token{Device: unplugged{h.device}, PIN: pin(nodetest.PIN), SOPIN: pin(nodetest.SOPIN)},
	})
	fail(err)
	if h.group.Cluster != nil && int(h.id) <= len(h.group.Members) {
		h.group.Members[h.id-1].Node = h.Node
	}
}

// unplugged is a device that stays usable after its node has closed it.
type unplugged struct{ hsm.Device }

func (unplugged) Close() error { return nil }

func pin(text string) hsm.Source {
	return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
}

// end ends a member without a message to the others.
func (h *host) end() {
	h.group.mu.Lock()
	delete(h.group.running, h.id)
	h.group.mu.Unlock()
	h.group.network.Crash(h.address())
	h.Node.Close(context.Background())
	h.log.Stop()
	h.stop()
	h.loops.Wait()
	h.stop = nil
}

func (h *host) restart() {
	h.group.t.Helper()
	h.end()
	h.start(nil)
}

// isolate cuts a member off from all others, or joins it again.
func (g *group) isolate(h *host, cut bool) {
	g.mu.Lock()
	g.cut[h.id] = cut
	g.mu.Unlock()
	if cut {
		g.network.Isolate(h.address())
	} else {
		g.network.HealAll()
	}
}

// reach returns where a member takes messages of another one, or false.
func (g *group) reach(from, to uint64) (peer, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	p, ok := g.running[to]
	return p, ok && !g.cut[from] && !g.cut[to]
}

func (p peer) receive(ctx context.Context) {
	for {
		select {
		case step := <-p.inbox:
			step()
		case <-ctx.Done():
			return
		}
	}
}

// run is the loop that a program on etcd's raft has.
func (h *host) run(ctx context.Context) {
	ticker := time.NewTicker(tickTime)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			h.log.Tick()
		case ready := <-h.log.Ready():
			h.log.Observe(ready)
			if !raft.IsEmptyHardState(ready.HardState) {
				h.storage.SetHardState(ready.HardState)
			}
			if !raft.IsEmptySnap(ready.Snapshot) {
				h.storage.ApplySnapshot(ready.Snapshot)
				if err := h.restore(value[uint64](ready.Snapshot.Metadata.Index), ready.Snapshot.Data); err != nil {
					panic(err)
				}
			}
			h.storage.Append(ready.Entries)
			for _, m := range ready.Messages {
				to, snapshot := value[uint64](m.To), value[raftpb.MessageType](m.Type) == raftpb.MsgSnap
				other, ok := h.group.reach(h.id, to)
				if !ok {
					h.log.ReportUnreachable(to)
					continue
				}
				select {
				case other.inbox <- func() { other.log.Step(ctx, m) }:
				default:
				}
				if snapshot {
					h.log.ReportSnapshot(to, raft.SnapshotFinish)
				}
			}
			for _, e := range ready.CommittedEntries {
				h.apply(value[uint64](e.Index), value[raftpb.EntryType](e.Type), e.Data)
			}
			h.log.Advance()
		}
	}
}

// tag marks an entry as one of the custodians.
func tag(entry []byte) []byte { return append([]byte{'c'}, entry...) }

func (h *host) apply(index uint64, kind raftpb.EntryType, data []byte) {
	h.mu.Lock()
	defer h.mu.Unlock()
	var entry []byte
	var result any
	switch {
	case kind == raftpb.EntryConfChangeV2:
		change := &raftpb.ConfChangeV2{}
		decode(data, change)
		h.config = h.log.ApplyConfChange(change)
	case kind == raftpb.EntryConfChange:
		change := &raftpb.ConfChange{}
		decode(data, change)
		h.config = h.log.ApplyConfChange(any(change).(raftpb.ConfChangeI))
	case len(data) > 0 && data[0] == 'c':
		entry = data[1:]
		result = h.replica.Apply(index, entry)
	case len(data) > 0:
		h.count++
	}
	h.applied = index
	h.log.Applied(index, entry, result)
}

// snapshot puts the counter and the custodians' section into a snapshot, and drops the log.
func (h *host) snapshot() {
	h.mu.Lock()
	defer h.mu.Unlock()
	var content bytes.Buffer
	binary.Write(&content, binary.BigEndian, h.count)
	_, err := h.replica.Snapshot().WriteTo(&content)
	if err == nil {
		_, err = h.storage.CreateSnapshot(h.applied, h.config, content.Bytes())
	}
	if err == nil {
		err = h.storage.Compact(h.applied)
	}
	if err != nil {
		h.group.t.Error(err)
	}
}

func (h *host) restore(index uint64, content []byte) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.applied, h.config = index, nil
	reader := bytes.NewReader(content)
	if err := binary.Read(reader, binary.BigEndian, &h.count); err != nil {
		return err
	}
	return h.replica.Restore(reader)
}

// value is the value of a message's field in both versions of raft.
func value[T any](field any) T {
	if p, ok := field.(*T); ok && p != nil {
		return *p
	}
	v, _ := field.(T)
	return v
}

// decode reads a message in both versions of raft.
func decode(data []byte, message any) {
	var err error
	if m, ok := message.(interface{ Unmarshal([]byte) error }); ok {
		err = m.Unmarshal(data)
	} else {
		err = proto.Unmarshal(data, message.(proto.Message))
	}
	if err != nil {
		panic(err)
	}
}
