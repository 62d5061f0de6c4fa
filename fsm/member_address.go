package fsm

import "github.com/keycustodian/keycustodian/dkek"

// AddressesReturn is the first command version in which the address of a removed member
// can be another member's. Every build that reads this version keeps Raft's votes by node
// ID, and not by address alone.
const AddressesReturn = 5

// addressFree refuses an address that belongs to another node or, in older command
// versions, belonged to a removed one.
func (t *txn) addressFree(addr string, id dkek.NodeID) *Error {
	for m := range t.Members() {
		if m.Addr == addr && m.ID != id {
			return refuse(Exists, "address %s is member %s's", addr, m.Name)
		}
	}
	if t.version() >= AddressesReturn {
		return nil
	}
	for r := range t.RemovedMembers() {
		if r.Addr == addr && r.ID != id {
			return refuse(Exists, "address %s was removed member %s's: take another", addr, r.Name)
		}
	}
	return nil
}
