package replog

import (
	"strings"

	"github.com/hashicorp/raft"
)

// Raft stores its vote under the candidate's address. If the same address asks again, it gets the
// vote again without a check of its log. But members can exchange addresses: a member that took
// over a candidate's address within the term would get the vote that the other member got, and the
// term could have two leaders. So a vote is stored under node ID and address. Between members only
// the address is sent, as in all versions.

// addCandidateID puts the node ID before the candidate's address in an incoming request for a vote.
func addCandidateID(rpc raft.RPC) raft.RPC {
	request, ok := rpc.Command.(*raft.RequestVoteRequest)
	if !ok || len(request.ID) == 0 {
		return rpc
	}
	own := *request // a copy: in one process, sender and receiver share the request
	own.Addr = []byte(string(request.ID) + " " + string(request.Addr))
	rpc.Command = &own
	return rpc
}

// EncodePeer implements raft.Transport. It sends this node's address, by which members of older
// versions find their leader. Raft's own transport would send the node ID, by which
// members.RaftStreamLayer dials.
func (t *trackingTransport) EncodePeer(_ raft.ServerID, addr raft.ServerAddress) []byte {
	return []byte(addr)
}

// DecodePeer implements raft.Transport. It returns the address without the node ID, since Raft
// compares it with the leader's address.
func (t *trackingTransport) DecodePeer(peer []byte) raft.ServerAddress {
	if _, addr, named := strings.Cut(string(peer), " "); named {
		return t.raftTransport.DecodePeer([]byte(addr))
	}
	return t.raftTransport.DecodePeer(peer)
}
