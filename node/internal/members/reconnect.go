package members

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// UnreachableMembers returns the IDs of the members with which the last address exchange failed, and
// all candidate addresses of those members. The two slices are not parallel. Both are nil while the
// node has a quorum, or is held and so cannot regain one by reconnecting.
func (m *Manager) UnreachableMembers() (ids, addrs []string) {
	x := m.AddressExchange.Load()
	if x == nil || m.node.HasQuorum() || m.node.HeldErr() != nil {
		return nil, nil
	}
	for _, member := range m.Directory.knownMembers() {
		x.mu.Lock()
		target := x.targets[member.Node.String()]
		failed := target != nil && target.lastErr != nil
		x.mu.Unlock()
		if failed && member.Node != m.node.ID() {
			ids = append(ids, member.Node.String())
			addrs = append(addrs, x.book.CandidateAddrs(member.Node, member.Addr)...)
		}
	}
	return ids, addrs
}

// Reconnect exchanges addresses with whichever member is listening at addr, saves the address book,
// and returns that member's ID. It lets an operator reunite members that have moved and cannot find
// each other. It needs no quorum.
func (m *Manager) Reconnect(ctx context.Context, addr string) (dkek.NodeID, error) {
	if err := fsm.ValidateAddress(addr); err != nil {
		return dkek.NodeID{}, err
	}
	x := m.AddressExchange.Load()
	if x == nil {
		return dkek.NodeID{}, m.node.NotJoinedError()
	}

	// Allow for two connections: the probe and the exchange.
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(2*exchangeTimeout))
	defer cancel()
	member, err := x.identifyAndExchange(ctx, addr)
	if err != nil {
		return dkek.NodeID{}, operr.Wrap(err, "reconnect")
	}
	return member.Node, x.book.SavePending()
}
