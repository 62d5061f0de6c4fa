package members

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A member that was down while the current leader joined the cluster does not know the leader's key.
// It refuses the leader's connections, and so cannot catch up. Usually it learns the key from a
// majority of the members that it knows (see [Manager.startMemberDiscovery]), but too few of them may
// be left. The leader then transfers the leadership, so that the member gets a leader that it knows.
//
// The leader notices refusals through echoes, the empty RPCs ([MethodEcho]) that it periodically sends
// to each other member.

const (
	// echoRefusalThreshold is the number of consecutive echoes that a member must refuse before the
	// leader steps down. It leaves the member time to learn the key from the others.
	echoRefusalThreshold = 3

	// transferCooldown is the shortest time between two such transfers by one node. It limits the
	// number of elections that a member can cause by refusing connections.
	transferCooldown = 10 * time.Minute
)

// stepDownIfRefused transfers the leadership if this node is the leader and a member keeps refusing it.
// After a transfer, it blocks for [transferCooldown] or until ctx is done.
//
// Only members that joined before this node are considered. One of them must be refusing, since only
// such a member can have missed this node's join. Another must be a responding voter, so that there is
// a successor that the refusing member is more likely to know.
//
// stepDownIfRefused does not name the successor. The Raft configuration lists the voters in the order in
// which they were added, and the first one that has caught up takes over. That favours the older members.
func (m *Manager) stepDownIfRefused(ctx context.Context, group RaftGroup) {
	view := m.node.View()
	self, ok := view.Member(m.node.ID())
	if !ok || !group.IsLeader() {
		return
	}

	refuserName := ""
	hasSuccessor := false
	for member := range view.Members() {
		if member.Added >= self.Added { // Added is the log index of the join
			continue // the member did not join before this node
		}
		responding, refusing := m.roundTrips.echoStatus(member.ID)
		if responding && member.Voter {
			hasSuccessor = true
		}
		if refusing {
			refuserName = member.Name
		}
	}
	if refuserName == "" || !hasSuccessor {
		return
	}

	err := group.TransferLeadership(ctx)
	m.node.Logger().Info("members: attempted a leadership transfer, because a member keeps rejecting this node; "+
		"that member may have missed this node's join, and can catch up from another leader",
		"peer", refuserName, "error", err)
	// Even a transfer that reports an error may have ended this node's leadership.
	if err == nil || !group.IsLeader() {
		wait.Sleep(ctx, transferCooldown)
	}
}

// echoStatus reports whether a member responded to the latest echo, and whether it has refused at
// least [echoRefusalThreshold] echoes in a row, up to the latest.
func (r *roundTripTracker) echoStatus(id dkek.NodeID) (responding, refusing bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	// The samples are round-trip times. An echo without a response clears them.
	return len(r.samples[id]) > 0, r.refusalCounts[id] >= echoRefusalThreshold
}
