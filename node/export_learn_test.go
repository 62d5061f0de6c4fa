package node

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/transport"
)

// LieAboutMembers makes the node answer requests for the members with an additional one.
func (n *Node) LieAboutMembers(also dkek.Fingerprint) {
	local.Handle(n.local, members.MethodMembers, func(context.Context, *fsm.Member, local.Empty) (members.MemberList, error) {
		list := members.MemberListOf(n.local.View())
		list.Index = 1 << 63
		list.Members = append(list.Members, members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: also, Addr: "sybil.example:1"})
		return list, nil
	})
}

// Meet acts as if a stranger had connected.
func (n *Node) Meet() { n.members.Directory.NoteUnknown() }

// LetsIn reports whether the owner of a key may speak Raft with this node.
func (n *Node) LetsIn(f dkek.Fingerprint) bool {
	return n.members.Directory.IsMember(transport.Fingerprint(f))
}

// LieAboutMembersOften makes the node answer with the same additional member several
// times, and between them with another entry for the same node.
func (n *Node) LieAboutMembersOften(also dkek.Fingerprint) {
	local.Handle(n.local, members.MethodMembers, func(context.Context, *fsm.Member, local.Empty) (members.MemberList, error) {
		list := members.MemberListOf(n.local.View())
		for range 3 {
			list.Members = append(list.Members, members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: also, Addr: "sybil.example:1"},
				members.MemberIdentity{Node: dkek.NodeID{0xff}, Fingerprint: dkek.Fingerprint{9}, Addr: "sybil.example:1"})
		}
		return list, nil
	})
}

// Identity returns the node's own identity, for tests that act in its name after it was closed.
func (n *Node) Identity() (*transport.Identity, error) {
	return transport.NewIdentity(n.local.OwnKey().Signer)
}
