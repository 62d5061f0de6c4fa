package local

import (
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

// Availability is a member's report on whether it serves key operations.
type Availability struct {
	State       string `cbor:"1,keyasint"`           // as in api.NodeAvailability
	UntilMillis int64  `cbor:"2,keyasint,omitempty"` // see [Node.ServingDeadline]; Unix time on the member's clock
}

// ServingDeadline predicts whether [Node.RecentView] would find the state recent enough, without contacting other
// members. If so, deadline is when the state will become too old, or zero while a quorum keeps confirming it.
func (n *Node) ServingDeadline(view *fsm.View) (deadline time.Time, serving bool) {
	cluster, ok := view.Cluster()
	if !ok {
		return time.Time{}, false
	}
	hostRestored := n.HostRestoredErr() != nil
	if !n.ConfirmedSinceStart() && !hostRestored {
		return time.Time{}, false
	}

	// A failed background confirmation does not count if a request has confirmed the state recently.
	age := n.ViewAge(view)
	confirmationsFail := n.freshness.barrierErr.Load() != nil && age > n.nextConfirmDelay()
	if n.HasQuorum() && !confirmationsFail && !hostRestored {
		return time.Time{}, true
	}
	remaining := cluster.Policy.StaleTime() - age
	return n.Now().Add(remaining), remaining > 0
}
