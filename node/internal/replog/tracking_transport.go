package replog

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ackedTransport records the newest answer of each member to this leader, and the round in which
// its request was sent. Raft's VerifyLeader counts every answer that arrives after the call, even
// one to a heartbeat that was sent long before. A leader that was paused could count such answers
// as a majority, although these members have since elected another leader. Rounds tell old answers
// from new ones. peerHas is told which committed entries other members have.
//
// It has no Close method, which hashicorp/raft would call: [Raft].Close closes the transport.
type ackedTransport struct {
	raftTransport
	peerHas  func(id raft.ServerID, index uint64)
	requests chan raft.RPC
	backlogs backlogs
	repeats  repeats
	announce func(*notedPipeline) // if set, it runs beside each pipeline
	acked    wait.Signal          // acks has changed
	deposed  atomic.Pointer[deposition]

	mu    sync.Mutex
	round uint64
	acks  map[raft.ServerID]ack
}

// ack describes the newest answer of one member.
type ack struct {
	term  uint64
	round uint64 // the current one when the request was sent
	at    time.Time
}

func newAckedTransport(t raftTransport, peerHas func(raft.ServerID, uint64)) *ackedTransport {
	if peerHas == nil {
		peerHas = func(raft.ServerID, uint64) {}
	}
	return &ackedTransport{raftTransport: t, peerHas: peerHas, requests: make(chan raft.RPC), acks: map[raft.ServerID]ack{},
		backlogs: backlogs{of: map[raft.ServerID]*backlog{}},
		repeats:  repeats{prompt: map[raft.ServerID]bool{}, knows: map[raft.ServerID]uint64{}}}
}

// AppendEntries records the answers that count for rounds. Heartbeats come this way; answers in a
// pipeline of entries do not count.
func (t *ackedTransport) AppendEntries(id raft.ServerID, target raft.ServerAddress,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	t.mu.Lock()
	round := t.round
	t.mu.Unlock()
	answered := t.repeats.expect(id)
	err := t.raftTransport.AppendEntries(id, target, request, response)
	answered(err == nil && response.Success)
	if err == nil && response.Term > request.Term {
		t.recordDeposition(request.Term)
	}
	if err != nil || !response.Success || response.Term != request.Term {
		return err
	}
	t.noteAnswer(id, request, response)
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.acks[id]; old.term < request.Term || old.term == request.Term && old.round <= round {
		t.acks[id] = ack{request.Term, round, time.Now()}
		t.acked.Fire()
	}
	return nil
}

// begin starts a round: requests sent from now on belong to it, or to a later one.
func (t *ackedTransport) begin() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.round++
	return t.round
}

// confirmed reports whether a majority of the voters answered in this term to requests of this round
// or a later one. Those in known, such as this node, count without an answer.
func (t *ackedTransport) confirmed(servers []raft.Server, term, round uint64, known ...string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	voters, confirmed := 0, 0
	for _, server := range servers {
		if server.Suffrage != raft.Voter {
			continue
		}
		voters++
		answer := t.acks[server.ID]
		if slices.Contains(known, string(server.ID)) || answer.term == term && answer.round >= round {
			confirmed++
		}
	}
	return confirmed > voters/2
}

// lastContact returns when the member last answered a request of this node as leader.
func (t *ackedTransport) lastContact(id raft.ServerID) time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acks[id].at
}

// RequestVote repeats a request that fails at once: the stream that was kept for the member may
// have ended with the member's former process, and a candidate asks each member only once.
func (t *ackedTransport) RequestVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestVoteRequest, response *raft.RequestVoteResponse) error {
	return overFresh(func() error { return t.raftTransport.RequestVote(id, target, request, response) })
}

// RequestPreVote repeats a request as RequestVote does.
func (t *ackedTransport) RequestPreVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse) error {
	return overFresh(func() error { return t.raftTransport.RequestPreVote(id, target, request, response) })
}

// overFresh repeats a request that fails at once, until no kept stream can be the reason.
func overFresh(ask func() error) (err error) {
	for range MaxPool + 1 {
		began := time.Now()
		if err = ask(); err == nil || time.Since(began) > refusalTime {
			break
		}
	}
	return err // compared by Raft
}

// MaxPool is how many idle Raft streams are kept to each peer.
const MaxPool = 3
