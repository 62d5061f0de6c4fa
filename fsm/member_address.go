package fsm

import "github.com/keycustodian/keycustodian/dkek"

// AddressReuseSince is the first command version in which the address of a removed member
// can be another member's. Every build that reads this version keeps Raft's votes by node
// ID, and not by address alone.
const AddressReuseSince = 5

// checkAddressUnused refuses an address that belongs to another node or, in older command
// versions, belonged to a removed one.
func (t *txn) checkAddressUnused(addr string, id dkek.NodeID) *Error {
	for m := range t.Members() {
		if m.Addr == addr && m.ID != id {
			return refuse(Exists, "address %s is member %s's", addr, m.Name)
		}
	}
	if t.clusterVersion() >= AddressReuseSince {
		return nil
	}
	for r := range t.RemovedMembers() {
		if r.Addr == addr && r.ID != id {
			return refuse(Exists, "address %s was removed member %s's: take another", addr, r.Name)
		}
	}
	return nil
}
