package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/recovery"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Timing has the timeouts of a node, and the sizes of its own Raft group. All members should
// have the same values.
type Timing struct {
	// RoundTrip is the greatest round trip between two members, a second at most. The default is
	// 200 ms. All timeouts that wait for members grow in proportion, and so does the time without
	// a leader after one has failed. A smaller value shortens nothing. Status warns of members that
	// are farther apart. The log of a program that embeds the node has its own timeouts.
	RoundTrip time.Duration
	// Heartbeat is how long a follower waits for a leader before it asks for votes. If it
	// is shorter than the longest pause of a machine, the leadership changes without
	// need. The default is two and a half times RoundTrip, and 500 ms at least: a leader that
	// stops answering costs about twice that.
	Heartbeat time.Duration
	// SnapshotAfter is the number of entries after which a snapshot is made. By default it is 8192,
	// or more while the commands since the last snapshot have less than a 32nd of its size.
	SnapshotAfter uint64
	// TrailingLogs is the number of entries that the log keeps although a snapshot has
	// them. The default, 10240, is also the minimum.
	TrailingLogs uint64
}

func (n *Node) heartbeatTimeout() time.Duration {
	return cmp.Or(n.config.Timing.Heartbeat, n.local.ScaleTimeout(replog.DefaultHeartbeatTimeout))
}

// openLog starts this node's own Raft group.
func (n *Node) openLog(ctx context.Context, m *local.Membership) (replog.Log, error) {
	if n.config.Replica != nil {
		return n.openHostLog(ctx, m)
	}
	if err := replog.RecoverInterruptedReplace(n.logFolder()); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	streams := members.RaftStreamLayer{RaftLayer: n.local.Server().Raft(), Directory: n.members.Directory}
	raftTransport := replog.NewTransport(streams, n.local.ScaleTimeout(10*time.Second), n.local.Logger())
	peers := members.PeerLogClient{Node: n.local, Directory: n.members.Directory}
	config := replog.RaftConfig{
		ID: n.local.ID().String(), ClusterID: m.ID.String(), Dir: n.logFolder(), Machine: m.State,
		Peers: peers, FetchLogEnd: peers.LogEnd, Logger: n.local.Logger(),
		Transport: raftTransport, ExitDetector: streams,
		Stamp: func(command []byte, now time.Time) ([]byte, error) { return n.stampAndValidate(m, command) },
		BeforeStart: func(last uint64) error {
			if err := n.members.CheckNoDuplicateProcess(ctx); err != nil {
				return err
			}
			if err := recovery.CheckFirstStart(ctx, n.local, last); err != nil {
				return err
			}
			return n.members.CheckRollback(ctx, last)
		},
		EndsWithRestore:  func(index uint64) bool { return endsWithRestore(m.State.State(), index) },
		CheckMember:      n.members.CheckRollbackWith,
		OnPeerIndex:      n.members.PeerIndexes.Advance,
		OnFatal:          n.local.StopWithError,
		HeartbeatTimeout: n.heartbeatTimeout(), SnapshotAfter: n.config.Timing.SnapshotAfter, TrailingLogs: n.config.Timing.TrailingLogs,
	}
	if n.config.Memory != nil {
		config.Memory = &n.config.Memory.log
	}
	log, err := replog.OpenRaft(config)
	if err != nil {
		return nil, errors.Join(err, raftTransport.Close())
	}
	return log, nil
}

// endsWithRestore reports whether the last change of a state was the restore of a backup, at this log index.
func endsWithRestore(view *fsm.View, index uint64) bool {
	newest, _ := view.AuditHead()
	for record := range view.Audit(newest) {
		if record.Action == fsm.AuditActionRestore && record.Index == index {
			return true
		}
	}
	return false
}

// stampAndValidate is the leader's part in a command. It adds the time, and checks whether the state
// will accept the command. A refused command never reaches the log.
func (n *Node) stampAndValidate(m *local.Membership, command []byte) ([]byte, error) {
	stamped, err := fsm.Stamp(command, n.local.Now())
	if err != nil {
		return nil, err
	}
	decoded, err := fsm.Decode(stamped)
	if err != nil {
		return nil, err
	}
	if err := fsm.Validate(m.State.Machine.State(), decoded); err != nil {
		return nil, err
	}
	return stamped, nil
}
