package local

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// QuorumTimeout is how long a node may hear nothing before it says that it has no quorum. It is
// several heartbeats long.
const QuorumTimeout = 3 * time.Second

// ReplicationAge is how long ago this node last had everything that a majority has. It returns false
// if that was never so since the node was opened.
func (n *Node) ReplicationAge() (time.Duration, bool) {
	return n.timeSinceLogEvent(replog.Log.CurrentAsOf)
}

func (n *Node) timeSinceLogEvent(when func(replog.Log) time.Time) (time.Duration, bool) {
	m := n.membership.Load()
	if m == nil {
		return 0, false
	}
	last := when(m.Log)
	if last.IsZero() {
		return 0, false
	}
	// The wall clock counts too: the monotonic clock stops while the machine sleeps.
	return max(0, time.Since(last), time.Now().Round(0).Sub(last.Round(0))), true
}

// HasQuorum reports whether this node heard from a majority within QuorumTimeout.
func (n *Node) HasQuorum() bool {
	age, ok := n.timeSinceLogEvent(replog.Log.LastContact)
	return ok && age < n.ScaleTimeout(QuorumTimeout)
}

// AwaitQuorum is HasQuorum for a request that would fail without one. A node that has just started waits
// for the first election, as long as the log's requests wait for a leader.
func (n *Node) AwaitQuorum(ctx context.Context) bool {
	if m := n.membership.Load(); m != nil && m.Log.LastContact().IsZero() {
		select {
		case <-m.Log.Started():
			return m.Log.AwaitLeader(ctx)
		default: // a host holds no election before it has attached its log, and may need this answer for that
		}
	}
	return n.HasQuorum()
}

// DiskErr says why this node cannot take part in changes now, or nil.
func (n *Node) DiskErr() error {
	if m := n.membership.Load(); m != nil {
		return m.Log.DiskErr()
	}
	return nil
}
