package replog

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// trackingTransport records the newest answer of each member to this leader, and the round in which
// its request was sent. Raft's VerifyLeader counts every answer that arrives after the call, even
// one to a heartbeat that was sent long before. A leader that was paused could count such answers
// as a majority, although these members have since elected another leader. Rounds tell old answers
// from new ones. onPeerIndex is told which committed entries other members have.
//
// It has no Close method, which hashicorp/raft would call: [Raft].Close closes the transport.
type trackingTransport struct {
	raftTransport
	onPeerIndex       func(id raft.ServerID, index uint64)
	inbound           chan raft.RPC
	backlogs          backlogTracker
	idleThrottle      idleThrottle
	runCommitNotifier func(*trackingPipeline) // if set, it runs beside each pipeline
	acksChanged       wait.Signal             // acks has changed
	lastDeposition    atomic.Pointer[deposition]

	mu        sync.Mutex
	readRound uint64
	acks      map[raft.ServerID]memberAck
}

// memberAck describes the newest answer of one member.
type memberAck struct {
	term       uint64
	round      uint64 // the current one when the request was sent
	receivedAt time.Time
}

func newTrackingTransport(t raftTransport, peerHas func(raft.ServerID, uint64)) *trackingTransport {
	if peerHas == nil {
		peerHas = func(raft.ServerID, uint64) {}
	}
	return &trackingTransport{raftTransport: t, onPeerIndex: peerHas, inbound: make(chan raft.RPC), acks: map[raft.ServerID]memberAck{},
		backlogs:     backlogTracker{byMember: map[raft.ServerID]*memberBacklog{}},
		idleThrottle: idleThrottle{responsive: map[raft.ServerID]bool{}, confirmedCommit: map[raft.ServerID]uint64{}}}
}

// AppendEntries records the answers that count for rounds. Heartbeats come this way; answers in a
// pipeline of entries do not count.
func (t *trackingTransport) AppendEntries(id raft.ServerID, target raft.ServerAddress,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	t.mu.Lock()
	round := t.readRound
	t.mu.Unlock()
	answered := t.idleThrottle.startResponseTimer(id)
	err := t.raftTransport.AppendEntries(id, target, request, response)
	answered(err == nil && response.Success)
	if err == nil && response.Term > request.Term {
		t.recordDeposition(request.Term)
	}
	if err != nil || !response.Success || response.Term != request.Term {
		return err
	}
	t.recordResponse(id, request, response)
	t.mu.Lock()
	defer t.mu.Unlock()
	if old := t.acks[id]; old.term < request.Term || old.term == request.Term && old.round <= round {
		t.acks[id] = memberAck{request.Term, round, time.Now()}
		t.acksChanged.Fire()
	}
	return nil
}

// startReadRound starts a round: requests sent from now on belong to it, or to a later one.
func (t *trackingTransport) startReadRound() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.readRound++
	return t.readRound
}

// hasQuorumAck reports whether a majority of the voters answered in this term to requests of this round
// or a later one. Those in known, such as this node, count without an answer.
func (t *trackingTransport) hasQuorumAck(servers []raft.Server, term, round uint64, known ...string) bool {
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
func (t *trackingTransport) lastContact(id raft.ServerID) time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acks[id].receivedAt
}

// RequestVote repeats a request that fails at once: the stream that was kept for the member may
// have ended with the member's former process, and a candidate asks each member only once.
func (t *trackingTransport) RequestVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestVoteRequest, response *raft.RequestVoteResponse) error {
	return retryOnStaleConn(func() error { return t.raftTransport.RequestVote(id, target, request, response) })
}

// RequestPreVote repeats a request as RequestVote does.
func (t *trackingTransport) RequestPreVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse) error {
	return retryOnStaleConn(func() error { return t.raftTransport.RequestPreVote(id, target, request, response) })
}

// retryOnStaleConn repeats a request that fails at once, until no kept stream can be the reason.
func retryOnStaleConn(ask func() error) (err error) {
	for range MaxIdleStreams + 1 {
		began := time.Now()
		if err = ask(); err == nil || time.Since(began) > connRefusedTimeout {
			break
		}
	}
	return err // compared by Raft
}

// MaxIdleStreams is how many idle Raft streams are kept to each peer.
const MaxIdleStreams = 3
