package nodetest

import (
	"encoding/binary"
	"io"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/hosttest"
	"github.com/keycustodian/keycustodian/transport"
)

// Host is a minimal host program that embeds a member. The hosts form their own Raft group and
// share its log with the embedded nodes. A host's own replicated state is a counter.
type Host struct {
	*raft.Raft // nil while its member is not running
	Replica    *node.Replica
	// Meddle, if set, intercepts the host's log. It is called at each start, and the embedded node
	// uses the log that it returns.
	Meddle func(node.HostLog) node.HostLog
	// Slow is the delay before the host applies each log entry.
	Slow time.Duration

	name, addr    string
	network       transport.Network
	log           *raft.InmemStore
	snapshots     *raft.InmemSnapshotStore
	raftTransport node.RaftTransport
	count         uint64 // written by Raft's goroutine
}

// The first byte of a log entry identifies its owner: the embedded node or the host's counter.
const (
	custodyEntry = 'c'
	countEntry   = 'n'
)

// Tag returns a copy of entry with the prefix that makes a [Host] pass it to the embedded node.
func Tag(entry []byte) []byte { return append([]byte{custodyEntry}, entry...) }

func newHost(name, host string, network transport.Network) *Host {
	return &Host{
		name: name, addr: host + ":7300", network: network,
		log: raft.NewInmemStore(), snapshots: raft.NewInmemSnapshotStore(),
	}
}

// start starts the log. The replica must exist before.
func (h *Host) start() error {
	carrier, err := hosttest.NewTransport(h.network, h.addr)
	if err != nil {
		return err
	}
	h.raftTransport = node.GuardHeartbeats(carrier)
	config := raft.DefaultConfig()
	config.LocalID = raft.ServerID(h.name)
	config.Logger = hclog.NewNullLogger()
	config.HeartbeatTimeout, config.ElectionTimeout, config.LeaderLeaseTimeout =
		500*time.Millisecond, 500*time.Millisecond, 400*time.Millisecond
	config.NoLegacyTelemetry = true
	if h.Raft, err = raft.NewRaft(config, h, h.log, h.log, h.snapshots, h.raftTransport); err != nil {
		return err
	}
	h.raftTransport.Attach(h.Raft)
	log := node.OnRaft(h.Raft, node.RaftOptions{Tag: Tag})
	if h.Meddle != nil {
		log = h.Meddle(log)
	}
	h.Replica.Attach(log)
	return nil
}

func (h *Host) bootstrap() error {
	return h.BootstrapCluster(raft.Configuration{
		Servers: []raft.Server{{ID: raft.ServerID(h.name), Address: raft.ServerAddress(h.addr)}},
	}).Error()
}

// stop ends Raft. The stored log and snapshots remain.
func (h *Host) stop() error {
	err := h.Shutdown().Error()
	h.raftTransport.Close()
	h.Raft = nil
	return err
}

// Apply implements raft.FSM.
func (h *Host) Apply(entry *raft.Log) any {
	time.Sleep(h.Slow)
	if entry.Data[0] == custodyEntry {
		return h.Replica.Apply(entry.Index, entry.Data[1:])
	}
	h.count++
	return h.count
}

// Count increments the host's counter through the Raft log, and returns the new value.
func (h *Host) Count() (uint64, error) {
	future := h.Raft.Apply([]byte{countEntry}, time.Second)
	if err := future.Error(); err != nil {
		return 0, err
	}
	return future.Response().(uint64), nil
}

// Snapshot implements raft.FSM. The snapshot contains the embedded node's state between two copies of the counter.
func (h *Host) Snapshot() (raft.FSMSnapshot, error) {
	return hostSnapshot{binary.BigEndian.AppendUint64(nil, h.count), h.Replica.Snapshot()}, nil
}

type hostSnapshot struct {
	count   []byte
	custody io.WriterTo
}

// Persist implements raft.FSMSnapshot.
func (s hostSnapshot) Persist(sink raft.SnapshotSink) error {
	_, err := sink.Write(s.count)
	if err == nil {
		_, err = s.custody.WriteTo(sink)
	}
	if err == nil {
		_, err = sink.Write(s.count)
	}
	if err != nil {
		sink.Cancel()
		return err
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot.
func (hostSnapshot) Release() {}

// Restore implements raft.FSM.
func (h *Host) Restore(content io.ReadCloser) error {
	defer content.Close()
	for i := range 2 {
		if err := binary.Read(content, binary.BigEndian, &h.count); err != nil {
			return err
		}
		if i == 0 {
			if err := h.Replica.Restore(content); err != nil {
				return err
			}
		}
	}
	return nil
}
