package approval

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
)

// Under dual control, one operator cannot grant access or take certain other actions alone. Such an
// action needs a permit: a ceremony that describes the action, and that enough operators have approved.

// DualControl reports whether this node has pinned the dual control setting, that is, stored it on its
// own disk. The node pins the setting when the pinned operators have signed a cluster policy with it, or
// when a replicated state with the same operator set number shows it enabled. A member unpins it only when
// the pinned operators have signed a policy without it, so a malicious leader cannot turn it off.
func (p *PinnedOperators) DualControl() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.dualControl
}

// VerifyPermit verifies that the current pinned operators have approved the ceremony in row, and returns
// its parsed request. It rejects a ceremony from another incarnation, since a recovery or restore voids
// earlier approvals. It checks neither what the request permits nor whether it has expired.
func (p *PinnedOperators) VerifyPermit(view *fsm.View, row *fsm.Ceremony) (*fsm.CeremonyRequest, error) {
	// row.Open is the encoded request, exactly as the operators signed it.
	if err := fsm.VerifyApprovals(p.Current(), row.Open, row.Approvals); err != nil {
		return nil, err
	}
	request, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	if cluster, ok := view.Cluster(); !ok || request.Incarnation != cluster.Incarnation {
		return nil, &fsm.Error{
			Code:    fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v is from before a recovery", request.Ceremony),
		}
	}
	return request, nil
}
