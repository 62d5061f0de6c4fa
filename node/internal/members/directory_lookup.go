package members

import (
	"slices"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

var _ transport.Locator = (*directory)(nil)

// knownMembers returns the members that this node knows of, which may include itself. The local
// copy of the replicated state can be empty or stale, so the result merges four sources:
//
//  1. The startup list, which the node saved in its previous run, if it is newer than the state.
//  2. The state.
//  3. The seed nodes, which are the members named in the node's join response, until the node has caught up.
//  4. The reported list, if it is newer than the state. It has the members whose join this node missed,
//     as recently reported by a majority of the other members.
//
// Each node ID appears once, with the key and address from the first source that lists it.
func (d *directory) knownMembers() []MemberIdentity {
	var known []MemberIdentity
	add := func(members ...MemberIdentity) {
		for _, member := range members {
			if !slices.ContainsFunc(known, func(m MemberIdentity) bool { return m.Node == member.Node }) {
				known = append(known, member)
			}
		}
	}

	if startupList := d.startupListIfNewer(); startupList != nil {
		add(startupList.Members...)
	}
	view := d.node.View()
	add(MemberListOf(view).Members...)
	for _, seed := range d.trustedSeedNodes() {
		if member, ok := seed.identity(); ok {
			add(member)
		}
	}
	if reported := d.reportedList.Load(); reported != nil && view.Index() < reported.Index {
		add(reported.Members...)
	}
	return known
}

// MemberByID returns the known member with the given node ID.
func (d *directory) MemberByID(id dkek.NodeID) (MemberIdentity, bool) {
	return findMember(d.knownMembers(), func(m MemberIdentity) bool { return m.Node == id })
}

// memberByServerID returns the known member with the given Raft server ID, which is its node ID in
// hexadecimal.
func (d *directory) memberByServerID(serverID raft.ServerID) (MemberIdentity, bool) {
	var id dkek.NodeID
	if !local.DecodeID(id[:], string(serverID)) {
		return MemberIdentity{}, false
	}
	return d.MemberByID(id)
}

// memberByFingerprint returns the known member whose node key is f.
func (d *directory) memberByFingerprint(f dkek.Fingerprint) (MemberIdentity, bool) {
	if member, ok := findMember(d.knownMembers(), func(m MemberIdentity) bool { return m.Fingerprint == f }); ok {
		return member, true
	}
	// After a key rotation, the sources can have different keys for one member. knownMembers returns
	// only one of those keys, so search the state, the reported list and the startup list directly.
	return d.findInStateOrNewerLists(f)
}

// findMember returns the first member for which match returns true, or false if there is none.
func findMember(members []MemberIdentity, match func(MemberIdentity) bool) (MemberIdentity, bool) {
	if i := slices.IndexFunc(members, match); i >= 0 {
		return members[i], true
	}
	return MemberIdentity{}, false
}

// Locate returns the addresses at which the member with the key f may be found, the most likely
// first. It returns nil if f is not a known member's key.
func (d *directory) Locate(f transport.Fingerprint) []string {
	if member, ok := d.memberByFingerprint(dkek.Fingerprint(f)); ok {
		return d.AddressBook.CandidateAddrs(member.Node, member.Addr)
	}
	return nil
}

// RecordAddr records in the address book that the member with the key f was reached at addr.
func (d *directory) RecordAddr(f transport.Fingerprint, addr string) {
	if member, ok := d.memberByFingerprint(dkek.Fingerprint(f)); ok {
		d.AddressBook.recordAddr(member.Node, local.NormaliseAddress(addr))
	}
}

// findInStateOrNewerLists returns the member whose node key is f. It searches the replicated state
// first. Since the state may be stale, it then searches the members that the others have reported and
// those saved in the previous run; see [directory.findInReportedOrStartupList].
func (d *directory) findInStateOrNewerLists(f dkek.Fingerprint) (MemberIdentity, bool) {
	if member, ok := d.node.View().MemberByFingerprint(f); ok {
		return MemberIdentity{member.ID, member.Fingerprint, member.Addr}, true
	}
	return d.findInReportedOrStartupList(func(m MemberIdentity) bool { return m.Fingerprint == f })
}

// findInReportedOrStartupList returns the first member for which match returns true. It searches the reported
// list and then the startup list, but each only while it is newer than the state. The startup list has
// the members that this node saved in its previous run.
func (d *directory) findInReportedOrStartupList(match func(MemberIdentity) bool) (MemberIdentity, bool) {
	for _, list := range []*MemberList{d.reportedList.Load(), d.startupListIfNewer()} {
		if list == nil || d.node.View().Index() >= list.Index {
			continue
		}
		if i := slices.IndexFunc(list.Members, match); i >= 0 {
			return list.Members[i], true
		}
	}
	return MemberIdentity{}, false
}

// isInReportedOrStartupList reports whether [directory.findInReportedOrStartupList] finds a member with the key f.
func (d *directory) isInReportedOrStartupList(f transport.Fingerprint) bool {
	_, ok := d.findInReportedOrStartupList(func(m MemberIdentity) bool { return m.Fingerprint == dkek.Fingerprint(f) })
	return ok
}
