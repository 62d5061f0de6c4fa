package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// The removal of a member can orphan a ceremony: the ceremony waits for a step that only the removed
// member could perform. Such a ceremony is voided, that is, closed with [OutcomeVoid], so that the
// operators can open a new one. Likewise, a staged sharing that has lost a holder is dropped, which
// means that it can never become current.

// removalVoidsSince is the first command version in which the removal of a member voids the
// ceremonies and the staged sharings that depend on it.
const removalVoidsSince = 3

// voidOrphanedCeremonies closes the open ceremonies, and drops the staged sharings, that depend on a
// node that is no longer a member. It runs after a removal. Below [removalVoidsSince] it does
// nothing, so it also runs after a raise of the command version, to catch up on earlier removals.
func (t *txn) voidOrphanedCeremonies() {
	if t.clusterVersion() < removalVoidsSince {
		return
	}
	isRemoved := func(id dkek.NodeID) bool {
		_, isMember := t.Member(id)
		return !isMember
	}
	isRemovedHolder := func(h dkek.Holder) bool { return isRemoved(h.Node) }

	// A ceremony that requires a removed member cannot succeed, but would stay open until it expires.
	for _, c := range t.listOpenCeremonies() {
		required := t.requiredNodes(c)
		if i := slices.IndexFunc(required, isRemoved); i >= 0 {
			t.closeCeremony(c, OutcomeVoid,
				"it needs "+t.removedMemberName(required[i])+", which was removed: open it again")
		}
	}

	// A staged sharing that has lost a holder must not become current. Too few holders might be left
	// to reconstruct the DKEK, and the shares of the previous sharing would then be erased.
	for _, sharing := range slices.Collect(t.Sharings()) {
		if sharing.Status == SharingStaged && slices.ContainsFunc(sharing.Plan.Holders, isRemovedHolder) {
			t.dropSharing(sharing)
		}
	}

	// Dropping a sharing leaves the ceremony that was to prove it unable to succeed, so close that
	// too. subjectSharing returns the sharing that a ceremony deals, or else the one whose shares it
	// uses.
	for _, c := range t.listOpenCeremonies() {
		sharing, err := t.subjectSharing(c)
		if err != nil {
			continue // the ceremony has no sharing
		}
		if sharing.Status == SharingDropped {
			t.closeCeremony(c, OutcomeVoid, "a holder of the shares that it was to prove was removed: reshare")
		}
	}
}

// requiredNodes returns the nodes without which the ceremony cannot succeed. In general these are:
//
//   - the member that opened it, because the nodes verify that member's signature at each step;
//   - the nodes that receive shares (c.Recipients);
//   - the nodes that contribute shares (c.Holders).
func (t *txn) requiredNodes(c *Ceremony) []dkek.NodeID {
	spec := c.Kind.spec() // the fixed properties of this kind of ceremony
	if spec.outlivesOpener {
		return nil // the ceremony relies only on the approvers' signatures
	}
	if spec.enact != nil {
		return nil // the state machine performs the ceremony itself, at the final approval
	}

	required := append([]dkek.NodeID{c.Opener}, c.Recipients...)
	switch spec.shareFlow { // where this kind of ceremony sends shares
	case flowToOneNode, flowToHostMemory:
		// The recipients reconstruct the DKEK. Any threshold of holders is enough for that, so no
		// holder is required individually.
		return required
	case flowToNewHolders:
		// c.Holders are the dealers of a new sharing. They are required only until they have dealt.
		if sharing, err := t.sharingDealtBy(c); err == nil && sharing.Status != SharingDealing {
			return required // the dealers have finished
		}
	}
	return append(required, c.Holders...)
}

// removedMemberName returns the name of a removed member for use in a message. It falls back to the
// ID if the member's [Removed] row has been evicted.
func (t *txn) removedMemberName(id dkek.NodeID) string {
	if removed, ok := t.Removed(id); ok {
		return removed.Name
	}
	return "node " + id.String()
}
