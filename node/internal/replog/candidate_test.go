package replog

import (
	"testing"

	"github.com/hashicorp/raft"
)

// A vote belongs to a member, not to an address. If two members exchange addresses within the
// term, the second one does not get the vote that the first one got: it might lack what the first
// one committed as the leader of this term.
func TestGuard11AVoteBelongsToAMember(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, _, c := threeNodes(t)
		_, err := a.propose("committed")
		cluster.must(err)
		cluster.isolate(c)
		cluster.until(func() bool { _, known := c.Leader(); return !known })
		term := c.raft.CurrentTerm() + 1
		asks := func(id string, last uint64) bool {
			request := &raft.RequestVoteRequest{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(id), Addr: []byte("127.0.0.1:7400")},
				Term:      term, LastLogIndex: last, LastLogTerm: c.raft.CurrentTerm(), LeadershipTransfer: true,
			}
			if last == 0 {
				request.LastLogTerm = 0
			}
			var response raft.RequestVoteResponse
			cluster.must(a.inmem.RequestVote("c", "addr-c", request, &response))
			return response.Granted
		}
		for _, time := range []string{"first", "second"} { // it asks twice if an answer was lost
			if !asks("a", 1000) {
				t.Fatalf("a candidate with all entries does not get the vote when it asks for the %s time", time)
			}
		}
		if asks("b", 0) {
			t.Error("a member without an entry got the vote of the member that had its address before: the term can have two leaders")
		}
	})
}
