package node

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/members"
)

// LooksAt reports whether this node would look for a member at an address.
func (n *Node) LooksAt(id dkek.NodeID, addr string) bool {
	m, ok := n.members.Directory.WithID(id)
	return ok && slices.Contains(n.members.Directory.Book.Where(id, m.Addr), addr)
}

// SaysIsAt tells another member, with a statement signed by this node, that a member is
// at an address. It reports whether the other member accepts that.
func (n *Node) SaysIsAt(ctx context.Context, to, of dkek.NodeID, addr string) (bool, error) {
	own := n.local.OwnKey()
	signed, err := fsm.SignStatement(own.Signer, fsm.DomainAddress, &members.AddressStatement{Cluster: n.Cluster(), Node: of, Addr: addr, Number: 1 << 62})
	if err != nil {
		return false, err
	}
	var answer members.AddressList
	if err := n.local.Call(ctx, to, members.MethodAddresses, members.AddressList{Said: []members.SignedAddress{{Signed: signed, Public: own.SPKI}}}, &answer); err != nil {
		return false, err
	}
	return slices.ContainsFunc(answer.Said, func(s members.SignedAddress) bool { return slices.Equal(s.Signed.Statement, signed.Statement) }), nil
}
