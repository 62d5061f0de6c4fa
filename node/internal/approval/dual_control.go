package approval

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
)

// DualControl reports whether this node has pinned that setting. It is pinned when a state has it, and stays
// until the pinned operators have signed a policy without it.
func (p *PinnedOperators) DualControl() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.dualControl
}

// VerifyPermit checks that the pinned operators have approved a ceremony of this incarnation, and returns its Open.
func (p *PinnedOperators) VerifyPermit(view *fsm.View, row *fsm.Ceremony) (*fsm.CeremonyRequest, error) {
	if err := fsm.VerifyApprovals(p.Current(), row.Open, row.Approvals); err != nil {
		return nil, err
	}
	o, err := fsm.ParseCeremonyRequest(row.Open)
	if err != nil {
		return nil, err
	}
	if cluster, ok := view.Cluster(); !ok || o.Incarnation != cluster.Incarnation {
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("ceremony %v is from before a recovery", o.Ceremony)}
	}
	return o, nil
}
