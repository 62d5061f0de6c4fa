package local

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// QuorumTimeout is how long a node may be out of contact with a majority of the voters before
// [Node.HasQuorum] reports false. It spans several Raft heartbeats.
const QuorumTimeout = 3 * time.Second

// ReplicationAge returns the time since the local log was last known to be up to date with a
// majority of the voters. It returns false if that has not been the case since the node started.
//
// It follows ordinary replication, whereas [Node.ViewAge] is reset only when this node completes a
// proposal or a linearisable read.
func (n *Node) ReplicationAge() (time.Duration, bool) {
	return n.timeSinceLogEvent(replog.Log.CurrentAsOf)
}

// ReportedAge returns how old the local state may be, for a response that is not linearisable. It returns false if
// the node has had no current state since it started, and cannot estimate the age either.
//
// The result is normally [Node.ReplicationAge]. That can be too low after an interruption: a request that was delayed
// in the network carries an old commit index, and a host program's log cannot detect missing entries at all. So the
// result is [Node.ViewAge] while the background confirmation fails or is overdue, and while the node catches up after
// a start.
func (n *Node) ReportedAge() (time.Duration, bool) {
	age, hasReplicated := n.ReplicationAge()
	view := n.View()
	if _, hasState := view.Cluster(); !hasState {
		return age, hasReplicated
	}
	viewAge := n.ViewAge(view)
	if !hasReplicated {
		return viewAge, n.HasQuorum()
	}
	if n.freshness.barrierErr.Load() != nil || n.isConfirmationOverdue(viewAge) {
		return max(age, viewAge), true
	}
	return age, true
}

// timeSinceLogEvent calls eventTime on the node's replicated log, and returns how long ago the
// resulting time was. It returns false if the node is in no cluster, or if the time is zero, which
// means that the event has not occurred.
func (n *Node) timeSinceLogEvent(eventTime func(replog.Log) time.Time) (time.Duration, bool) {
	m := n.membership.Load()
	if m == nil {
		return 0, false
	}
	last := eventTime(m.Log)
	if last.IsZero() {
		return 0, false
	}
	// The monotonic clock stops while the machine is suspended, so measure with the wall clock too.
	// Round(0) strips the monotonic reading from a time.
	return max(0, time.Since(last), time.Now().Round(0).Sub(last.Round(0))), true
}

// HasQuorum reports whether this node has been in contact with a majority of the voters within
// [QuorumTimeout], scaled by [Node.ScaleTimeout]. For a follower, contact with the leader counts.
//
// An embedded node may use the log of its host program instead of its own Raft log. It then counts as
// being in contact for as long as that log reports a leader.
func (n *Node) HasQuorum() bool { return n.HadQuorumWithin(QuorumTimeout) }

// HadQuorumWithin is like [Node.HasQuorum], but uses the given timeout, which it also scales.
func (n *Node) HadQuorumWithin(timeout time.Duration) bool {
	age, ok := n.timeSinceLogEvent(replog.Log.LastContact)
	return ok && age < n.ScaleTimeout(timeout)
}

// AwaitQuorum is like [Node.HasQuorum], but keeps requests from failing merely because they arrive just
// after a start. If the node has had no contact with a majority yet, it waits for the first election, and
// reports whether there is a leader. [replog.Log.AwaitLeader] limits the wait.
func (n *Node) AwaitQuorum(ctx context.Context) bool {
	m := n.membership.Load()
	awaitingFirstContact := m != nil && m.Log.LastContact().IsZero()
	if !awaitingFirstContact {
		return n.HasQuorum()
	}
	select {
	case <-m.Log.Started():
		return m.Log.AwaitLeader(ctx)
	default:
		// The node uses its host program's log, and the program has not started that log yet. Do not
		// wait: there is no election until then, and the program may need this very request to
		// complete before it can start the log.
		return n.HasQuorum()
	}
}

// DiskErr returns the storage error that currently keeps this node from taking part in commits. It
// returns nil if there is none, or if the node is in no cluster.
func (n *Node) DiskErr() error {
	if m := n.membership.Load(); m != nil {
		return m.Log.DiskErr()
	}
	return nil
}

// SlowWriteTime calls [replog.Raft.SlowWriteTime]. It returns false if the node has no Raft log of its own.
func (n *Node) SlowWriteTime() (_ time.Duration, slow bool) {
	if m := n.membership.Load(); m != nil {
		if raftLog, ok := m.Log.(*replog.Raft); ok {
			return raftLog.SlowWriteTime()
		}
	}
	return 0, false
}
