package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// removalVoidsSince is the first command version in which the removal of a member voids the
// ceremonies and the staged sharings that depend on it.
const removalVoidsSince = 3

// voidOrphanedCeremonies closes the open ceremonies, and drops the staged sharings, that depend on a
// node that is no longer a member. It runs after a removal, and also after a raise of the command
// version, to cover the removals from before [removalVoidsSince].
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

	// A ceremony cannot prove a sharing that has been dropped. subjectSharing returns the sharing that
	// a ceremony deals, or else the one whose shares it uses.
	for _, c := range t.listOpenCeremonies() {
		if sharing, err := t.subjectSharing(c); err == nil && sharing.Status == SharingDropped {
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
	spec := c.Kind.spec()
	if spec.outlivesOpener || spec.enact != nil {
		// No particular node is needed: the ceremony relies only on the approvers' signatures
		// (outlivesOpener), or the state machine carries it out at the final approval (enact).
		return nil
	}

	required := append([]dkek.NodeID{c.Opener}, c.Recipients...)
	switch spec.shareFlow { // where this kind of ceremony sends shares
	case flowToOneNode, flowToHostMemory:
		return required // any threshold of holders is enough, so none is required individually
	case flowToNewHolders:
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
