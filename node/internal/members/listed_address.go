package members

import (
	"context"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
)

// A member's listed address is the one in the member table of the replicated state. Clients depend on it, whereas
// members also learn addresses directly from each other (see [addressExchange]). The node's advertised address is the
// one at which it can be reached now. The two differ after the node has moved, and this file then updates the listed
// address.

// syncListedAddress proposes the node's advertised address whenever the node is listed with another one,
// until ctx is done. It does not return at the first match, because the local state may be stale, and
// a log entry that is applied later may change the address.
func (m *Manager) syncListedAddress(ctx context.Context) {
	warnThrottle := throttle.Log{Interval: time.Hour}
	ticker := time.NewTicker(reconcileInterval)
	defer ticker.Stop()
	for {
		// Look this node up in the directory, not in the state, which can be empty or stale until a
		// leader reaches this node. The directory then falls back to the startup list, which still
		// shows the address that the node had before it moved.
		self, isListed := m.Directory.MemberByID(m.node.ID())
		if isListed && self.Addr != m.node.AdvertiseAddress() {
			// The table rejects duplicates, and may still list the advertised address for another member.
			// addr is then an equivalent spelling, such as "host:07400" for "host:7400". If this node is
			// already listed with that spelling, there is nothing to do until the plain one is free.
			addr := uniqueAddress(addressOwners(m.node.View()), m.node.ID().String(), m.node.AdvertiseAddress())
			if self.Addr != addr {
				err := m.proposeAddress(ctx, addr)
				if err != nil && ctx.Err() == nil && warnThrottle.AllowError(addr, err) {
					m.node.Logger().Warn("members: failed to announce this node's new address, will retry",
						"address", m.node.AdvertiseAddress(), "reason", err)
				}
			}
		}

		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// addressOwners maps each address that is taken in the member table to its owner's node ID in
// hexadecimal.
func addressOwners(view *fsm.View) map[string]string {
	owners := map[string]string{}
	for member := range view.Members() {
		owners[member.Addr] = member.ID.String()
	}
	return owners
}

// uniqueAddress returns a spelling of addr that belongs to no node other than id. owners maps the
// addresses that are taken to node IDs.
//
// Both the member table and the Raft configuration reject duplicate addresses, so two members that
// swap addresses would wait for each other for ever. uniqueAddress avoids that by padding the port
// with zeros: "host:07400" differs from "host:7400" as a string, but leads to the same place.
func uniqueAddress(owners map[string]string, id, addr string) string {
	portStart := strings.LastIndexByte(addr, ':') + 1
	for {
		if owner, taken := owners[addr]; !taken || owner == id {
			return addr
		}
		addr = addr[:portStart] + "0" + addr[portStart:]
	}
}

// proposeAddress commits addr as this node's listed address.
func (m *Manager) proposeAddress(ctx context.Context, addr string) error {
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := m.node.ProposeAsSelf(ctx, &fsm.MemberAddress{Node: m.node.ID(), Addr: addr})
	return err
}
