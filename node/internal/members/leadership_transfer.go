package members

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// echoRefusalThreshold is how many calls in a row a member must refuse. That leaves it time to ask the others first.
	echoRefusalThreshold = 3
	// transferCooldown limits the elections that a member can cause by refusing this node.
	transferCooldown = 10 * time.Minute
)

// stepDownIfRefused gives up the leadership if a member seems to have missed this node's join, and another one
// answers that joined earlier. Raft lists the voters in the order of their joins, and the first that has caught up
// takes over.
func (ms *Manager) stepDownIfRefused(ctx context.Context, group RaftGroup) {
	view := ms.node.View()
	self, ok := view.Member(ms.node.ID())
	if !ok || !group.IsLeader() {
		return
	}
	refuser, successor := "", false
	for m := range view.Members() {
		if answers, refuses := ms.roundTrips.memberStatus(m.ID); m.Added < self.Added {
			if successor = successor || answers && m.Voter; refuses {
				refuser = m.Name
			}
		}
	}
	if refuser == "" || !successor {
		return
	}
	err := group.TransferLeadership(ctx)
	ms.node.Logger().Info("members: leadership transfer, as a member refuses this node", "peer", refuser, "error", err)
	if err == nil || !group.IsLeader() {
		wait.Sleep(ctx, transferCooldown)
	}
}

func (r *roundTripTracker) memberStatus(id dkek.NodeID) (answers, refuses bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.samples[id]) > 0, r.refusalCounts[id] >= echoRefusalThreshold
}
