package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// endsWithMember is the first command version in which a removal ends what needs the member.
const endsWithMember = 3

// endWithoutMembers ends the ceremonies and sharings that need a removed member. Such
// a ceremony would otherwise stay open until its expiry. A sharing that is not in
// force could come into force with fewer holders left than it takes to fill a device,
// and the former shares would be erased.
func (t *txn) endWithoutMembers() {
	if t.version() < endsWithMember {
		return
	}
	isMember := func(id dkek.NodeID) bool { _, ok := t.Member(id); return ok }
	for _, c := range t.openCeremonies() {
		needed := t.neededIn(c)
		if i := slices.IndexFunc(needed, func(id dkek.NodeID) bool { return !isMember(id) }); i >= 0 {
			t.closeCeremony(c, OutcomeVoid, "it needs "+t.formerName(needed[i])+", which was removed: open it again")
		}
	}
	for _, s := range slices.Collect(t.Sharings()) {
		if s.Status == SharingStaged && slices.ContainsFunc(s.Plan.Holders, func(h dkek.Holder) bool { return !isMember(h.Node) }) {
			t.dropSharing(s)
		}
	}
	for _, c := range t.openCeremonies() {
		if s, err := t.reportedOn(c); err == nil && s.Status == SharingDropped {
			t.closeCeremony(c, OutcomeVoid, "a holder of the shares that it was to prove was removed: reshare")
		}
	}
}

// neededIn returns the nodes without which a ceremony cannot succeed. These are its opener,
// since nodes check the opener's signature at each step, its recipients, and the nodes that
// give. The last are not needed where any t holders are enough, or once everything is dealt.
func (t *txn) neededIn(c *Ceremony) []dkek.NodeID {
	kind := c.Kind.row()
	if kind.outlivesOpener || kind.enact != nil {
		return nil
	}
	needed := append([]dkek.NodeID{c.Opener}, c.Recipients...)
	switch kind.shares {
	case toOneNode, toHosts:
		return needed
	case toNewHolders:
		if s, err := t.sharingOf(c); err == nil && s.Status != SharingDealing {
			return needed
		}
	}
	return append(needed, c.Holders...)
}

// formerName returns a removed member's name, or its ID once the name is forgotten.
func (t *txn) formerName(id dkek.NodeID) string {
	if r, ok := t.Removed(id); ok {
		return r.Name
	}
	return "node " + id.String()
}
