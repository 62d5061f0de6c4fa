package replog

import (
	"strings"

	"github.com/hashicorp/raft"
)

// This file makes hashicorp/raft record a vote under the candidate's node ID as well as its address.
//
// Raft itself records only the address. If the same address requests a vote again in the same term,
// Raft grants it without checking the candidate's log. But an address can pass from one member to
// another. A member that took over a candidate's address during a term would receive the vote that
// the candidate has already received, and the term could have two leaders.
//
// The receiver of a vote request therefore rewrites the address as "ID address" before Raft sees it.
// The messages between members contain the plain address.

// addCandidateID returns rpc with the candidate's address rewritten as "ID address". It returns rpc
// unchanged unless it is a vote request that includes the candidate's ID.
func addCandidateID(rpc raft.RPC) raft.RPC {
	request, ok := rpc.Command.(*raft.RequestVoteRequest)
	if !ok || len(request.ID) == 0 {
		return rpc
	}
	// Modify a copy, because an in-memory transport shares the request with its sender.
	rewritten := *request
	rewritten.Addr = []byte(string(request.ID) + " " + string(request.Addr))
	rpc.Command = &rewritten
	return rpc
}

// EncodePeer implements [raft.Transport] for the wrapper around the node's network transport. Raft
// calls it to encode the sender's address in each message. It returns the plain address.
//
// It must not call the wrapped transport, which would encode the result of its
// [raft.ServerAddressProvider]. A node dials other members by their ID, so that provider returns the ID
// in place of an address.
func (t *trackingTransport) EncodePeer(_ raft.ServerID, addr raft.ServerAddress) []byte {
	return []byte(addr)
}

// DecodePeer implements [raft.Transport]. It strips the ID that [addCandidateID] may have added,
// because Raft compares the result with the address of the current leader.
func (t *trackingTransport) DecodePeer(peer []byte) raft.ServerAddress {
	if _, addr, hasID := strings.Cut(string(peer), " "); hasID {
		return t.raftTransport.DecodePeer([]byte(addr))
	}
	return t.raftTransport.DecodePeer(peer)
}
