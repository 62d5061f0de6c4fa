package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// removalVoidsSince is the first command version in which a removal ends what needs the member.
const removalVoidsSince = 3

// voidOrphanedCeremonies ends the ceremonies and sharings that need a removed member. Such
// a ceremony would otherwise stay open until its expiry. A sharing that is not in
// force could come into force with fewer holders left than it takes to fill a device,
// and the former shares would be erased.
func (t *txn) voidOrphanedCeremonies() {
	if t.clusterVersion() < removalVoidsSince {
		return
	}
	isMember := func(id dkek.NodeID) bool { _, ok := t.Member(id); return ok }
	for _, c := range t.listOpenCeremonies() {
		needed := t.requiredNodes(c)
		if i := slices.IndexFunc(needed, func(id dkek.NodeID) bool { return !isMember(id) }); i >= 0 {
			t.closeCeremony(c, OutcomeVoid, "it needs "+t.removedMemberName(needed[i])+", which was removed: open it again")
		}
	}
	for _, s := range slices.Collect(t.Sharings()) {
		if s.Status == SharingStaged && slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool { return !isMember(h.Node) }) {
			t.dropSharing(s)
		}
	}
	for _, c := range t.listOpenCeremonies() {
		if s, err := t.subjectSharing(c); err == nil && s.Status == SharingDropped {
			t.closeCeremony(c, OutcomeVoid, "a holder of the shares that it was to prove was removed: reshare")
		}
	}
}

// requiredNodes returns the nodes without which a ceremony cannot succeed. These are its opener,
// since nodes check the opener's signature at each step, its recipients, and the nodes that
// give. The last are not needed where any t holders are enough, or once everything is dealt.
func (t *txn) requiredNodes(c *Ceremony) []dkek.NodeID {
	kind := c.Kind.spec()
	if kind.outlivesOpener || kind.enact != nil {
		return nil
	}
	needed := append([]dkek.NodeID{c.Opener}, c.Recipients...)
	switch kind.shareFlow {
	case flowToOneNode, flowToHostMemory:
		return needed
	case flowToNewHolders:
		if s, err := t.sharingDealtBy(c); err == nil && s.Status != SharingDealing {
			return needed
		}
	}
	return append(needed, c.Holders...)
}

// removedMemberName returns a removed member's name, or its ID once the name is forgotten.
func (t *txn) removedMemberName(id dkek.NodeID) string {
	if r, ok := t.Removed(id); ok {
		return r.Name
	}
	return "node " + id.String()
}
