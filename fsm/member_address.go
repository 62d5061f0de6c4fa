package fsm

import "github.com/keycustodian/keycustodian/dkek"

// addressReuseSince is the first command version in which a member can take over the address of a
// removed member.
//
// The Raft library records a vote by the candidate's address alone, so a node that took over a
// candidate's address within one term could receive the votes meant for that candidate. Every
// build that supports this command version records the candidate's node ID as well.
const addressReuseSince = 5

// checkAddressUnused returns an error if the node with the given ID cannot use addr because
// another member has that address. Below [addressReuseSince], the addresses of removed members are
// refused as well.
func (t *txn) checkAddressUnused(addr string, id dkek.NodeID) *Error {
	for m := range t.Members() {
		if m.Addr == addr && m.ID != id {
			return refuse(Exists, "address %s is already used by member %s", addr, m.Name)
		}
	}
	if t.clusterVersion() >= addressReuseSince {
		return nil
	}
	for removed := range t.RemovedMembers() {
		if removed.Addr == addr && removed.ID != id {
			return refuse(Exists,
				"address %s belonged to the removed member %s and cannot be reused: choose another address",
				addr, removed.Name)
		}
	}
	return nil
}
