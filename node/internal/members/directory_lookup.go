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
//  3. The seed nodes from the node's join response, until the node has caught up.
//  4. The new members that a majority of the others recently reported, until the state has caught up.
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
	// only one of those keys, so search the state, the reported list (source 4) and the startup list directly.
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
