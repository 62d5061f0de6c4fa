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

// Timing configures a node's timeouts and the log compaction of its own Raft group. All members should use the same
// values.
type Timing struct {
	// RoundTrip is the longest expected round-trip time between two members. The default is 200 ms and the maximum
	// is one second. A larger value scales up the timeouts for other members, and with them the time needed to
	// replace a failed leader. A value below the default shortens nothing. The status warns of members with a longer
	// round trip. A host program's log has its own timeouts.
	RoundTrip time.Duration
	// Heartbeat is how long a follower waits for contact from the leader before it starts an election. If it is
	// shorter than a machine's longest pause, the leadership changes needlessly. The default is 2.5 times RoundTrip,
	// and at least 500 ms. Replacing an unresponsive leader takes about twice as long as Heartbeat.
	Heartbeat time.Duration
	// SnapshotAfter is the number of log entries after which the node takes a snapshot. By default, it waits for
	// 8192 entries, and also until the commands since the last snapshot amount to 1/32 of that snapshot's size.
	SnapshotAfter uint64
	// TrailingLogs is the number of entries that remain in the log after a snapshot. The default, 10240, is also
	// the minimum.
	TrailingLogs uint64
}

// raftTransportTimeout is the I/O timeout of Raft's connections, before it is scaled for [Timing.RoundTrip].
const raftTransportTimeout = 10 * time.Second

func (n *Node) heartbeatTimeout() time.Duration {
	return cmp.Or(n.config.Timing.Heartbeat, n.local.ScaleTimeout(replog.DefaultHeartbeatTimeout))
}

// openLog opens the replicated log: the host program's if Config.Replica is set, and otherwise the node's own.
func (n *Node) openLog(ctx context.Context, m *local.Membership) (replog.Log, error) {
	if n.config.Replica != nil {
		return n.openHostLog(ctx, m)
	}
	// A recovery or restore replaces the log's directory, and may have crashed half-way.
	if err := replog.RecoverInterruptedReplace(n.logDir()); err != nil {
		return nil, fmt.Errorf("node: open log: %w", err)
	}
	streams := members.RaftStreamLayer{RaftLayer: n.local.Server().Raft(), Directory: n.members.Directory}
	raftTransport := replog.NewTransport(streams, n.local.ScaleTimeout(raftTransportTimeout), n.local.Logger())
	peers := members.PeerLogClient{Node: n.local, Directory: n.members.Directory}
	stop := func(cause error) {
		if errors.Is(cause, replog.ErrDiverged) {
			n.members.StopDiverged(m.State.State(), cause)
		} else {
			n.local.StopWithError(cause)
		}
	}
	config := replog.RaftConfig{
		ID: n.local.ID().String(), ClusterID: m.ID.String(), Dir: n.logDir(),
		Machine: n.installer.PreserveHistory(m.State),
		Peers:   peers, FetchLogEnd: peers.LogEnd, Logger: n.local.Logger(),
		Transport: raftTransport, ExitDetector: streams,
		Stamp: func(command []byte, now time.Time) ([]byte, error) { return n.stampAndValidate(m, command) },

		BeforeStart:      func(lastIndex uint64) error { return n.checkRaftMayStart(ctx, lastIndex) },
		EndsWithRestore:  func(index uint64) bool { return endsWithRestore(m.State.State(), index) },
		CheckMember:      n.members.CheckRollbackWith,
		OnPeerIndex:      n.members.PeerIndexes.Advance,
		OnFatal:          stop,
		HeartbeatTimeout: n.heartbeatTimeout(),
		SnapshotAfter:    n.config.Timing.SnapshotAfter,
		TrailingLogs:     n.config.Timing.TrailingLogs,
	}
	if n.config.Memory != nil {
		config.Memory = &n.config.Memory.log
	}
	log, err := replog.OpenRaft(config)
	if err != nil {
		closeErr := raftTransport.Close()
		return nil, errors.Join(err, closeErr)
	}
	return log, nil
}

// checkRaftMayStart queries the other members before this node votes or acknowledges an entry. lastIndex is the end
// of this node's log. It returns an error if:
//
//   - the log is empty, although the node has been in a cluster with other members;
//   - another process is running with this node's key;
//   - this is the first start after a recovery or restore, and the old cluster may still be running; or
//   - the data directory was rolled back.
func (n *Node) checkRaftMayStart(ctx context.Context, lastIndex uint64) error {
	// If the mark was lost with the log, only the member list shows the loss. The node would vote for any candidate,
	// even for one that is missing an entry which this node has acknowledged.
	if saved := n.members.Directory.StartupList.Load(); lastIndex == 0 && saved != nil && len(saved.Members) > 1 {
		return fmt.Errorf("node: %w", replog.ErrLogMissing)
	}
	if err := n.members.CheckNoDuplicateProcess(ctx); err != nil {
		return err
	}
	if err := recovery.CheckFirstStart(ctx, n.local, lastIndex); err != nil {
		return err
	}
	return n.members.CheckRollback(ctx, lastIndex)
}

// endsWithRestore reports whether the newest audit record in view is the restore of a backup at the given log index.
// The log then isolates this node from the members that have not been restored.
func endsWithRestore(view *fsm.View, index uint64) bool {
	newest, _ := view.AuditHead()
	for record := range view.Audit(newest) {
		if record.Action == fsm.AuditActionRestore && record.Index == index {
			return true
		}
	}
	return false
}
