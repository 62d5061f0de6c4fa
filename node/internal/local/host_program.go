package local

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// RecentViewForHost returns the view that authorises a key operation of the host program, and the
// age of that view. It is like [Node.RecentView], which fails if the local state is too old and a read
// barrier (a linearisable read through the log) cannot refresh it. It makes one exception, to avoid a deadlock.
//
// The node may replicate its state through the host program's log, and the program may encrypt that
// log with one of the cluster's keys. Writing the next log entry then needs a key operation, the
// key operation needs a read barrier, and the barrier needs the next log entry.
//
// To break that cycle, RecentViewForHost falls back to the local state, however old it is, if RecentView
// fails. This gives the program no new power, since it shares its memory with the node anyway.
//
// The fallback requires that the state has been loaded, and that the host's log has a leader. Without a
// leader there is no next entry, and thus no deadlock to avoid. A member that was cut off or removed from
// the host's log sees no leader, and therefore still stops using keys.
//
// The fallback also applies to a fenced node, so the caller must check [Node.FencedErr] first.
func (n *Node) RecentViewForHost(ctx context.Context) (*fsm.View, time.Duration, error) {
	if view := n.View(); n.hostMayUseSavedState(view) {
		return view, n.ViewAge(view), nil
	}

	// If RecentView failed a moment ago, it would probably wait for another read barrier to time out, and
	// the host's log would stall for that long on every key operation. Skip it for a while.
	fallbackAt := n.hostFallbackAt.Load()
	fellBackRecently := fallbackAt != nil && time.Since(*fallbackAt) < confirmInterval
	if fellBackRecently && n.hostMayUseStaleState() {
		view := n.View()
		return view, n.ViewAge(view), nil
	}

	view, age, err := n.RecentView(ctx)
	if err == nil || ctx.Err() != nil || !n.hostMayUseStaleState() {
		return view, age, err
	}

	now := time.Now()
	n.hostFallbackAt.Store(&now)
	view = n.View()
	return view, n.ViewAge(view), nil
}

// hostMayUseSavedState reports whether the host program may use view between the node's start and the first
// election, for which the program may have to decrypt its log. The staleness limit applies.
func (n *Node) hostMayUseSavedState(view *fsm.View) bool {
	if _, hosted := n.HostLog(); !hosted || n.ConfirmedSinceStart() || n.hasLeader() {
		return false
	}
	cluster, hasState := view.Cluster()
	return hasState && n.ViewAge(view) <= cluster.Policy.StaleTime()
}

// hostMayUseStaleState reports whether [Node.RecentViewForHost] may fall back to the local state.
// That requires a host log with a leader, and a state that is fully loaded.
func (n *Node) hostMayUseStaleState() bool {
	log, hosted := n.HostLog()
	if !hosted || log.HostLeader() == "" {
		return false
	}
	// While the log is being replayed after a start, the state can be arbitrarily far behind what this node
	// once knew. The replay is known to be complete once a quorum has confirmed the state. Before that, the
	// node needs a stand-in view: a saved copy of the state, which n.View returns during the replay.
	m := n.membership.Load()
	_, hasState := m.State.State().Cluster()
	return hasState && (n.ConfirmedSinceStart() || m.State.HasStandInView())
}
