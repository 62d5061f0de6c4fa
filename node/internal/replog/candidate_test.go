package replog

import (
	"testing"
	"testing/synctest"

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

// A candidate that was told to stand records the sender of a heartbeat as its leader. If that leader
// is gone, the other two members must still elect one.
func TestACandidateForgetsALeaderThatIsGone(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster, a, b, c := threeNodes(t, withFastPath())
		cluster.isolate(c)
		_, err := a.propose("c lacks this, and so cannot be elected")
		cluster.must(err)
		cluster.isolate(a)
		cluster.until(func() bool { return c.raft.State() == raft.Candidate })
		c.campaign(t.Context())
		synctest.Wait()
		heartbeat := &raft.AppendEntriesRequest{RPCHeader: headerOf(a), Term: c.raft.CurrentTerm()}
		<-c.config.Transport.(*fastPath).receive(heartbeat)
		if leader, known := c.Leader(); !known || c.raft.State() != raft.Candidate {
			t.Fatalf("c is %v with the leader %q: the test needs a candidate with a leader", c.raft.State(), leader.ID)
		}
		cluster.heal()
		cluster.isolate(a)
		cluster.leader(b)
	})
}
