package replog

import (
	"sync/atomic"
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

// A heartbeat that takes long, as on a slow disk, can name its leader to a member that has become a
// candidate meanwhile. If that leader is gone, the other two members must still elect one.
func TestACandidateForgetsALeaderThatIsGone(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		slow := &slowHeartbeat{}
		cluster, a, b, c := threeNodes(t, func(config *RaftConfig) {
			if config.ID == "c" {
				slow.raftTransport, config.Transport = config.Transport, slow
			}
		})
		cluster.isolate(c)
		_, err := a.propose("c lacks this, and so cannot be elected")
		cluster.must(err)
		cluster.isolate(a)
		slow.deliver(a, c)
		if leader, known := c.Leader(); !known || c.raft.State() != raft.Candidate {
			t.Fatalf("c is %v with the leader %q: the test needs a candidate with a leader", c.raft.State(), leader.ID)
		}
		cluster.heal()
		cluster.isolate(a)
		cluster.leader(b)
	})
}

// slowHeartbeat passes one heartbeat to Raft beside Raft's loop, as the transport of the network does.
type slowHeartbeat struct {
	raftTransport
	handle func(raft.RPC)
	delay  atomic.Pointer[func()]
}

func (s *slowHeartbeat) SetHeartbeatHandler(handle func(raft.RPC)) { s.handle = handle }

// DecodePeer is Raft's last call before it takes the sender of a heartbeat for its leader.
func (s *slowHeartbeat) DecodePeer(peer []byte) raft.ServerAddress {
	if delay := s.delay.Swap(nil); delay != nil {
		(*delay)()
	}
	return s.raftTransport.DecodePeer(peer)
}

// deliver returns when the heartbeat has ended, which is after its receiver became a candidate.
func (s *slowHeartbeat) deliver(from, to *testNode) {
	delay := func() { to.cluster.until(func() bool { return to.raft.State() == raft.Candidate }) }
	s.delay.Store(&delay)
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(from.id), Addr: []byte(from.peer().Addr)}
	s.handle(raft.RPC{Command: &raft.AppendEntriesRequest{RPCHeader: header, Term: to.raft.CurrentTerm()}, RespChan: make(chan raft.RPCResponse, 1)})
}
