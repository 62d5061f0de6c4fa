package local

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// RecentViewForHost is Fresh for the program that embeds this node.
//
// If the log of that program is encrypted with a key of the cluster, the next entry needs the key,
// and every read barrier needs that entry. So if the log has a leader and still gives no barrier,
// the program may use keys by the last state that this node knows, however old. It has the memory
// of this node anyway. Without a leader there is no next entry, and Fresh has the last word: a
// member that was cut off or removed stops using keys.
func (n *Node) RecentViewForHost(ctx context.Context) (*fsm.View, time.Duration, error) {
	if asked := n.hostFallbackAt.Load(); asked != nil && time.Since(*asked) < confirmInterval && n.hostMayUseStaleState() {
		view := n.View()
		return view, n.ViewAge(view), nil
	}
	view, age, err := n.RecentView(ctx)
	if err == nil || ctx.Err() != nil || !n.hostMayUseStaleState() {
		return view, age, err
	}
	now := time.Now()
	n.hostFallbackAt.Store(&now) // the log waits for this use: the next ones do not ask again at once
	view = n.View()
	return view, n.ViewAge(view), nil
}

// hostMayUseStaleState reports whether the program may use keys by the last known state: its log has a leader,
// and the state is not one of which only the beginning was read.
func (n *Node) hostMayUseStaleState() bool {
	log, hosted := n.HostLog()
	if !hosted || log.HostLeader() == "" {
		return false
	}
	m := n.membership.Load()
	_, some := m.State.State().Cluster()
	return some && (n.ConfirmedSinceStart() || m.State.HasShown())
}
