package approval

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
)

// Under dual control, one operator cannot grant access or take certain other actions alone. Such an
// action needs a permit: a ceremony that describes the action, and that enough operators have approved.

// DualControl reports whether dual control is on, according to the setting that this node has pinned on
// its own disk.
//
// The pinned setting follows each cluster policy that the pinned operators sign. On a member, only such
// a policy can turn dual control off, so a malicious leader cannot do that.
//
// Turning it on needs no signature, because nobody signs the policy with which a cluster is created. It
// is enough that the replicated state shows dual control as on. That state must have the same operator
// set number as the newest pinned set, or a stale state could undo a signed change.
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
			Code: fsm.NotAllowed,
			Message: fmt.Sprintf("ceremony %v is no longer valid: it was opened before a recovery or restore; "+
				"request a new approval",
				request.Ceremony),
		}
	}
	return request, nil
}
