package members

import (
	"slices"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

var _ transport.Locator = (*directory)(nil)

// knownMembers returns the members that this node knows, itself included. The sources are, in this
// order: what it has written down, while its state is behind that; its state; the answer to its
// join; and what other members have just said. Each member appears once, from the first source
// that names it.
func (d *directory) knownMembers() []MemberIdentity {
	var all []MemberIdentity
	add := func(members ...MemberIdentity) {
		for _, m := range members {
			if !slices.ContainsFunc(all, func(o MemberIdentity) bool { return o.Node == m.Node }) {
				all = append(all, m)
			}
		}
	}
	if list := d.startupListIfNewer(); list != nil {
		add(list.Members...)
	}
	view := d.node.View()
	add(MemberListOf(view).Members...)
	for _, s := range d.trustedSeedNodes() {
		if m, ok := s.identity(); ok {
			add(m)
		}
	}
	if heard := d.reportedList.Load(); heard != nil && view.Index() < heard.Index {
		add(heard.Members...)
	}
	return all
}

// MemberByID returns the member that has this node ID.
func (d *directory) MemberByID(id dkek.NodeID) (MemberIdentity, bool) {
	return findMember(d.knownMembers(), func(m MemberIdentity) bool { return m.Node == id })
}

// memberByServerID returns the member that Raft knows by this ID.
func (d *directory) memberByServerID(id raft.ServerID) (MemberIdentity, bool) {
	var node dkek.NodeID
	if !local.DecodeID(node[:], string(id)) {
		return MemberIdentity{}, false
	}
	return d.MemberByID(node)
}

// memberByFingerprint returns the member that has this key, or had it in a state that this node still uses.
func (d *directory) memberByFingerprint(f dkek.Fingerprint) (MemberIdentity, bool) {
	if m, ok := findMember(d.knownMembers(), func(m MemberIdentity) bool { return m.Fingerprint == f }); ok {
		return m, true
	}
	return d.findInStateOrNewerLists(f)
}

func findMember(members []MemberIdentity, is func(MemberIdentity) bool) (MemberIdentity, bool) {
	if i := slices.IndexFunc(members, is); i >= 0 {
		return members[i], true
	}
	return MemberIdentity{}, false
}

// Locate implements transport.Locator.
func (d *directory) Locate(f transport.Fingerprint) []string {
	if m, ok := d.memberByFingerprint(dkek.Fingerprint(f)); ok {
		return d.AddressBook.CandidateAddrs(m.Node, m.Addr)
	}
	return nil
}

// RecordAddr implements transport.Locator.
func (d *directory) RecordAddr(f transport.Fingerprint, addr string) {
	if m, ok := d.memberByFingerprint(dkek.Fingerprint(f)); ok {
		d.AddressBook.recordAddr(m.Node, local.NormaliseAddress(addr))
	}
}
