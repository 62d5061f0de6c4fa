package node_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/gob"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/hosttest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// program is a small database with its own Raft group. It existed before it embedded a custodian:
// its old build knows nothing of custodians, and has written snapshots and a log. What is in the
// first group of fields outlives its process.
type program struct {
	name, host string
	network    transport.Network
	log        *raft.InmemStore
	snapshots  *raft.InmemSnapshotStore
	config     node.Config
	sealed     *sealedLog // nil: the log is not encrypted

	raft     *raft.Raft // nil while it is not running
	carrier  node.RaftTransport
	replica  *node.Replica // nil in an old build
	node     *node.Node    // likewise
	attached atomic.Bool
	received atomic.Int64 // snapshots that a leader sent to this process

	mu      sync.Mutex
	rows    []string
	unknown int // entries that this build does not know; a real one stops at the first
}

// programs is a group of three.
type programs struct {
	t       *testing.T
	network *transport.Memory
	members []*program
	ahead   atomic.Int64     // by how much the clocks of the custodians are ahead of the bubble's
	opened  func(*node.Node) // if set, it is called before an encrypted log starts
}

// pass lets time pass for the age of every custodian's state, without the work that the members do
// in that time.
func (g *programs) pass(d time.Duration) { g.ahead.Add(int64(d)) }

// startPrograms starts a group, with the old build of the program. It ends with the test.
func startPrograms(t *testing.T) *programs {
	t.Helper()
	g := &programs{t: t, network: transport.NewMemory()}
	t.Cleanup(g.end)
	var group raft.Configuration
	for i := range 3 {
		p := &program{name: string(rune('a' + i)), host: fmt.Sprintf("10.0.0.%d", i+1), log: raft.NewInmemStore(), snapshots: raft.NewInmemSnapshotStore()}
		p.network = g.network.Host(p.host)
		pins := func(text string) hsm.Source {
			return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
		}
		p.config = node.Config{
			Name: p.name, Listen: p.host + ":7400", Network: p.network, Memory: &node.Memory{}, Seal: secret.StaticSource(secret.Random(secret.KeySize)),
			Now:    func() time.Time { return time.Now().Add(time.Duration(g.ahead.Load())) },
			Device: hsm.Token{Device: staysOpen{soft.NewMemory(soft.Options{})}, PIN: pins(nodetest.PIN), SOPIN: pins(nodetest.SOPIN)},
		}
		g.members = append(g.members, p)
		group.Servers = append(group.Servers, raft.Server{ID: raft.ServerID(p.name), Address: raft.ServerAddress(p.host + ":7300")})
	}
	for _, p := range g.members {
		g.start(p, false)
		if err := p.raft.BootstrapCluster(group).Error(); err != nil {
			t.Fatal(err)
		}
	}
	return g
}

type staysOpen struct{ hsm.Device }

func (staysOpen) Close() error { return nil }

// start starts a process. A new build embeds a custodian. Where the log is encrypted, the
// custodian must be open first.
func (g *programs) start(p *program, newBuild bool) {
	g.t.Helper()
	p.rows, p.replica, p.node = nil, nil, nil // what a process has in memory
	p.attached.Store(false)
	p.received.Store(0)
	if newBuild {
		p.replica = node.NewReplica()
		p.config.Replica = p.replica
	}
	open := func() {
		var err error
		if p.node, err = node.Open(g.t.Context(), p.config); err != nil {
			g.t.Fatalf("%s: %v", p.name, err)
		}
	}
	logs := raft.LogStore(p.log)
	if p.sealed != nil {
		open()
		if g.opened != nil {
			g.opened(p.node)
		}
		p.sealed.sealer = p.sealed.keys.sealer(g.t, p.node, "log")
		logs = p.sealed
	}
	if err := p.begin(logs); err != nil {
		g.t.Fatalf("%s: %v", p.name, err)
	}
	if newBuild {
		p.replica.Attach(node.OnRaft(p.raft, node.RaftOptions{Tag: nodetest.Tag}))
	}
	if newBuild && p.sealed == nil {
		open()
	}
	p.attached.Store(true)
}

func (p *program) begin(logs raft.LogStore) error {
	carrier, err := hosttest.NewTransport(p.network, p.host+":7300")
	if err != nil {
		return err
	}
	config := raft.DefaultConfig()
	config.LocalID, config.Logger, config.NoLegacyTelemetry = raft.ServerID(p.name), hclog.NewNullLogger(), true
	config.TrailingLogs = 1 // so that who was away for some entries gets a snapshot
	p.carrier = node.GuardHeartbeats(carrier)
	group, err := raft.NewRaft(config, p, logs, p.log, p.snapshots, p.carrier)
	p.carrier.Attach(group)
	p.setRaft(group)
	return err
}

func (p *program) setRaft(group *raft.Raft) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.raft = group
}

// running returns the Raft of each running process. Other goroutines may call it.
func (g *programs) running() (groups []*raft.Raft) {
	for _, p := range g.members {
		p.mu.Lock()
		if p.raft != nil {
			groups = append(groups, p.raft)
		}
		p.mu.Unlock()
	}
	return groups
}

// kill ends processes at the same moment, like a power cut.
func (g *programs) kill(members ...*program) {
	for _, p := range members {
		g.network.Unplug(p.host)
	}
	for _, p := range members {
		if p.raft == nil {
			continue
		}
		if p.node != nil {
			kept := clustertest.ReadFile(p.config.Memory, "state")
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			p.node.Close(ctx)
			cancel()
			clustertest.WriteFile(p.config.Memory, "state", kept) // Close has written a newer one
		}
		p.raft.Shutdown().Error()
		p.carrier.Close()
		p.setRaft(nil)
		if p.sealed != nil {
			p.sealed.sealer.Close()
		}
	}
	for _, p := range members {
		g.network.Plug(p.host)
	}
}

// end closes everything, and waits for the last timers: the clock of a bubble stops with the test.
func (g *programs) end() {
	g.kill(g.members...)
	time.Sleep(time.Minute)
}

// eventually waits for at most two minutes.
func (g *programs) eventually(what string, condition func() bool) {
	g.t.Helper()
	for start := time.Now(); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > 2*time.Minute {
			g.t.Fatalf("not within two minutes: %s", what)
		}
	}
}

func (g *programs) leader() *program {
	g.t.Helper()
	var leader *program
	g.eventually("there is a leader", func() bool {
		for _, p := range g.members {
			if p.raft != nil && p.raft.VerifyLeader().Error() == nil {
				leader = p
			}
		}
		return leader != nil
	})
	return leader
}

// write commits a row, and waits until all running processes have it.
func (g *programs) write(row string) {
	g.t.Helper()
	g.eventually("the group takes a row: "+row, func() bool {
		return g.leader().raft.Apply([]byte("r"+row), time.Second).Error() == nil
	})
	for _, p := range g.members {
		if p.raft != nil {
			g.eventually(p.name+" has the row "+row, func() bool { return slices.Contains(p.table(), row) })
		}
	}
}

func (p *program) table() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.rows)
}

// Apply implements raft.FSM.
func (p *program) Apply(entry *raft.Log) any {
	switch {
	case bytes.HasPrefix(entry.Data, nodetest.Tag(nil)) && p.replica != nil:
		return p.replica.Apply(entry.Index, entry.Data[1:])
	case entry.Data[0] == 'r':
		p.mu.Lock()
		defer p.mu.Unlock()
		p.rows = append(p.rows, string(entry.Data[1:]))
	default:
		p.unknown++
	}
	return nil
}

// Snapshot implements raft.FSM. The old build writes its rows and nothing else.
func (p *program) Snapshot() (raft.FSMSnapshot, error) {
	var rows bytes.Buffer
	if err := gob.NewEncoder(&rows).Encode(p.table()); err != nil {
		return nil, err
	}
	s := programSnapshot{rows: rows.Bytes()}
	if p.replica != nil {
		s.custody = p.replica.Snapshot()
	}
	return s, nil
}

type programSnapshot struct {
	rows    []byte
	custody io.WriterTo
}

// Persist implements raft.FSMSnapshot.
func (s programSnapshot) Persist(sink raft.SnapshotSink) error {
	binary.Write(sink, binary.BigEndian, uint32(len(s.rows)))
	sink.Write(s.rows)
	if s.custody != nil {
		if _, err := s.custody.WriteTo(sink); err != nil {
			return err
		}
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot.
func (programSnapshot) Release() {}

// Restore implements raft.FSM.
func (p *program) Restore(content io.ReadCloser) error {
	defer content.Close()
	var size uint32
	if err := binary.Read(content, binary.BigEndian, &size); err != nil {
		return err
	}
	var rows []string
	if err := gob.NewDecoder(io.LimitReader(content, int64(size))).Decode(&rows); err != nil {
		return err
	}
	if p.replica != nil {
		if err := p.replica.Restore(content); err != nil {
			return err
		}
	}
	if p.attached.Load() {
		p.received.Add(1)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.rows = rows
	return nil
}
