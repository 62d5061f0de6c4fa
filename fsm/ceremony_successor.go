package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/cause"
)

// A provision can announce a reshare, so that the operators approve both at once. The provision is then
// the parent, and the reshare is its successor. The successor's request names the parent in Cites, and
// inherits the parent's approval instead of collecting its own.

// checkSuccessor checks the holders and the threshold of the reshare that a provision announces.
// source is the sharing that the reshare will replace. successor.Replaced optionally names a holder of
// source that is being replaced, and which must therefore not be among the new holders.
func (t *txn) checkSuccessor(successor *Successor, source *SharingRow) *Error {
	n := len(successor.Holders)
	sizeOK := n > 0 && n <= dkek.MaxHolders
	thresholdOK := successor.Threshold >= t.cluster().Policy.LeastThreshold(n) && successor.Threshold <= n
	if !sizeOK || !thresholdOK {
		return refuse(BadRequest,
			"invalid reshare after provisioning: threshold %d with %d share holders is not allowed",
			successor.Threshold, n)
	}
	for i, holder := range successor.Holders {
		if !t.isMemberWithKey(holder) || holder.Node == successor.Replaced {
			return refuse(BadRequest,
				"invalid reshare after provisioning: node %v cannot hold a share (it was removed, is being replaced "+
					"or has a different node key); request the ceremony again", holder.Node)
		}
		if i > 0 && compareNodeIDs(successor.Holders[i-1].Node, holder.Node) >= 0 {
			return refuse(BadRequest,
				"malformed request: invalid reshare after provisioning: "+
					"share holders must be distinct and sorted by node ID")
		}
	}
	if !isZeroNodeID(successor.Replaced) && !source.hasHolder(successor.Replaced) {
		return refuse(BadRequest, "invalid reshare after provisioning: the node to replace, %v, holds no DKEK share",
			successor.Replaced)
	}
	return nil
}

// parentMustSucceedSince is the first command version in which a provision must have succeeded
// before its successor, the reshare that inherits its approval, is opened.
//
// In earlier versions both can be open at once. If the reshare's new sharing then becomes current, it
// voids the unfinished provision. Nodes do not accept the approvals of a void ceremony, so the reshare
// loses the approval that it inherited.
const parentMustSucceedSince = 3

// checkParentProvision checks that the reshare req may inherit the approval of its parent, the
// provision that req.Cites refers to.
//
// The reshare must match the parent's announcement, must be the first to use it, and must not expire
// later than the parent.
func (t *txn) checkParentProvision(req *CeremonyRequest) *Error {
	parent, ok := t.Ceremony(req.Cites.Ceremony)
	if !ok || parent.Kind != CeremonyProvision || parent.Hash != req.Cites.Hash {
		return refuse(NotFound, "the reshare relies on a provision ceremony that was not found").
			WithCause(cause.ReshareUnapproved)
	}
	parentReq, err := parseCeremonyRequest(parent.Open)
	if err != nil {
		return err
	}

	parentApproved := parent.Approved != 0 // the log index of the approval
	parentFailed := parent.Outcome != OutcomeOpen && parent.Outcome != OutcomeSuccess
	switch {
	case !parentApproved || parentFailed:
		return refuse(NotAllowed, "the reshare relies on a provision ceremony that was not approved, or failed").
			WithCause(cause.ReshareUnapproved)
	case parentReq.Govern != req.Govern || parentReq.Incarnation != req.Incarnation:
		return refuse(NotAllowed, "the reshare relies on a provision ceremony whose approval is no longer valid").
			WithCause(cause.ReshareUnapproved)
	case t.now > parent.Expires || req.Expires > parent.Expires:
		return refuse(Expired, "the reshare relies on a provision ceremony whose approval does not last long enough").
			WithCause(cause.ReshareUnapproved)
	case !parentReq.announcesSuccessor(req):
		return refuse(NotAllowed, "the reshare relies on a provision ceremony whose approval does not cover it").
			WithCause(cause.ReshareUnapproved)
	}

	if t.hasSuccessor(parent.ID) {
		return refuse(NotAllowed,
			"the reshare relies on a provision ceremony whose approval another reshare has already used")
	}
	if parent.Outcome != OutcomeSuccess && t.clusterVersion() >= parentMustSucceedSince {
		return refuse(WrongState,
			"the reshare relies on a provision ceremony that has not completed yet: wait for it to finish")
	}
	return nil
}

// announcesSuccessor reports whether the provision r names a successor that matches reshare.
func (r *CeremonyRequest) announcesSuccessor(reshare *CeremonyRequest) bool {
	if r.Successor == nil || r.Source != reshare.Source {
		return false
	}
	return slices.Equal(r.Successor.Holders, reshare.Plan.Holders) && r.Successor.Threshold == reshare.Plan.Threshold
}

// hasSuccessor reports whether a reshare has already inherited the approval of the provision.
func (t *txn) hasSuccessor(provision CeremonyID) bool { return t.Successor(provision) != nil }

// Successor returns the reshare that inherited the approval of the provision, or nil if the state
// contains none.
func (v *View) Successor(provision CeremonyID) *Ceremony {
	for c := range v.CeremoniesExceptKeyUses() {
		if !c.Cited {
			continue // c did not inherit its approval
		}
		req, err := parseCeremonyRequest(c.Open)
		if err == nil && req.Cites != nil && req.Cites.Ceremony == provision {
			return c
		}
	}
	return nil
}

// pendingSuccessorIncludes reports whether c is a provision that has announced a reshare with the given
// node as a holder, and that reshare has yet to be opened. The announcement names each holder's key. If
// the node rotated its key now, the reshare would no longer match, so the caller refuses the rotation.
func (t *txn) pendingSuccessorIncludes(c *Ceremony, id dkek.NodeID) bool {
	// From parentMustSucceedSince on, a successor has to wait while its parent is open, so the announcement
	// of an open provision needs the same protection as that of a successful one.
	eligible := c.Outcome == OutcomeSuccess ||
		(c.Outcome == OutcomeOpen && t.clusterVersion() >= parentMustSucceedSince)
	if c.Kind != CeremonyProvision || !eligible || t.now > c.Expires {
		return false
	}
	req, err := parseCeremonyRequest(c.Open)
	if err != nil || req.Successor == nil {
		return false
	}
	if !slices.ContainsFunc(req.Successor.Holders, func(h dkek.Holder) bool { return h.Node == id }) {
		return false
	}
	current, ok := t.ProvenSharing()
	// The announcement is obsolete if the provision's source is no longer the current sharing.
	return ok && current.Ref() == req.Source && !t.hasSuccessor(c.ID)
}
