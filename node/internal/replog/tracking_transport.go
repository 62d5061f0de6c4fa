package replog

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A trackingTransport wraps the transport of hashicorp/raft in order to learn what the library does
// not expose: when each member last acknowledged this leader, and which entries each member has.
//
// The acknowledgements make reads linearizable. Before a leader serves a read, a quorum must confirm
// that it is still the leader. Raft's VerifyLeader is not enough for that, because it counts every
// response that arrives after the call, even one to a heartbeat that was sent long before. A leader
// that was paused could count such responses although their senders have since elected another
// leader. Each read therefore starts a numbered round, and counts only the responses to requests
// that were sent in that round or a later one.
//
// Raft replicates to a follower in two ways: with individual calls of AppendEntries, or through a
// pipeline, which streams requests without waiting for each response. Only the individual calls, which
// include all heartbeats, yield acknowledgements.
//
// trackingTransport deliberately has no Close method, which Raft would call when it shuts down.
// [Raft.Close] closes the underlying transport itself.
type trackingTransport struct {
	raftTransport

	// The following fields serve components in other files, which also need to see Raft's requests.

	// onPeerIndex is called when a member is seen to have the committed entry at index. It is
	// [RaftConfig.OnPeerIndex], but never nil.
	onPeerIndex func(id raft.ServerID, index uint64)
	// inbound delivers incoming requests to Raft, normally after forwardRequests has inspected them.
	inbound chan raft.RPC
	// backlogs tracks which entries must be retained for members that are catching up from a snapshot.
	backlogs backlogTracker
	// idleThrottle delays the empty requests with which an idle leader repeats its commit index. It
	// does so only for members that respond promptly.
	idleThrottle idleThrottle
	// runCommitNotifier, if not nil, runs in a goroutine for each pipeline, and notifies the follower
	// promptly of each new commit index. It is set to [Raft.commitNoticeLoop] after construction.
	runCommitNotifier func(*trackingPipeline)

	acksChanged wait.Signal // fires when acks is updated
	// lastDeposition records when this node was last deposed as leader, which it detects from a response
	// with a later term. It is nil if that has not happened.
	lastDeposition atomic.Pointer[deposition]

	mu        sync.Mutex // guards the following fields, and writes to lastDeposition
	readRound uint64     // the number of the current round
	acks      map[raft.ServerID]memberAck
}

// A memberAck describes the most recent request that a member accepted from this node as leader.
// Requests in a pipeline do not count, because the round in which they were sent is not recorded.
type memberAck struct {
	term       uint64    // the term of the request
	round      uint64    // the round in which the request was sent
	receivedAt time.Time // when the response arrived
}

// newTrackingTransport wraps inner. onPeerIndex may be nil.
func newTrackingTransport(inner raftTransport, onPeerIndex func(raft.ServerID, uint64)) *trackingTransport {
	if onPeerIndex == nil {
		onPeerIndex = func(raft.ServerID, uint64) {}
	}
	return &trackingTransport{
		raftTransport: inner,
		onPeerIndex:   onPeerIndex,
		inbound:       make(chan raft.RPC),
		acks:          map[raft.ServerID]memberAck{},
		backlogs:      backlogTracker{byMember: map[raft.ServerID]*memberBacklog{}},
		idleThrottle: idleThrottle{
			responsive:      map[raft.ServerID]bool{},
			confirmedCommit: map[raft.ServerID]uint64{},
		},
	}
}

// AppendEntries implements [raft.Transport]. It sends the request, and records a successful
// response as the member's acknowledgement. Raft uses this method for heartbeats, and for entries
// while it has no pipeline to the member.
func (t *trackingTransport) AppendEntries(id raft.ServerID, target raft.ServerAddress,
	request *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse) error {
	t.mu.Lock()
	round := t.readRound
	t.mu.Unlock()

	// Time the request, so that idleThrottle can determine whether the member responds promptly.
	stopTimer := t.idleThrottle.startResponseTimer(id)
	err := t.raftTransport.AppendEntries(id, target, request, response)
	accepted := err == nil && response.Success
	stopTimer(accepted)
	if err != nil {
		return err
	}

	if response.Term > request.Term {
		t.recordDeposition(request.Term) // the member is in a later term, so this leader is deposed
	}
	if accepted && response.Term == request.Term {
		t.recordResponse(id, request, response) // reports the member's progress to onPeerIndex and backlogs
		t.recordAck(id, request.Term, round)
	}
	return nil
}

// recordAck records that a member has accepted a request that was sent in the given term and round.
//
// Requests to one member can run concurrently. The late response to an older request does not replace
// the acknowledgement of a newer one.
func (t *trackingTransport) recordAck(id raft.ServerID, term, round uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	previous := t.acks[id]
	if previous.term < term || (previous.term == term && previous.round <= round) {
		t.acks[id] = memberAck{term: term, round: round, receivedAt: time.Now()}
		t.acksChanged.Broadcast()
	}
}

// startReadRound starts a new round and returns its number. Requests that are sent from now on
// belong to that round or to a later one.
func (t *trackingTransport) startReadRound() uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.readRound++
	return t.readRound
}

// hasQuorumAck reports whether a majority of the voters in servers has acknowledged a request that
// was sent in the given term, and in the given round or a later one.
//
// The members in confirmedIDs count without an acknowledgement. The caller passes this node. If another
// member requested the read and is in the same term, the caller passes that member too.
func (t *trackingTransport) hasQuorumAck(servers []raft.Server, term, round uint64, confirmedIDs ...string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	voters, confirmed := 0, 0
	for _, server := range servers {
		if server.Suffrage != raft.Voter {
			continue
		}
		voters++
		ack := t.acks[server.ID]
		acknowledged := ack.term == term && ack.round >= round
		if acknowledged || slices.Contains(confirmedIDs, string(server.ID)) {
			confirmed++
		}
	}
	return confirmed > voters/2
}

// lastContact returns when the member last acknowledged this node as leader, or the zero time if it
// has not done so since the log was opened. Responses in a pipeline do not count.
func (t *trackingTransport) lastContact(id raft.ServerID) time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acks[id].receivedAt
}

// RequestVote implements [raft.Transport]. A candidate requests each vote only once in an election,
// so the request is retried if it may have failed on a stale connection.
func (t *trackingTransport) RequestVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestVoteRequest, response *raft.RequestVoteResponse) error {
	return retryOnStaleConn(func() error { return t.raftTransport.RequestVote(id, target, request, response) })
}

// RequestPreVote implements [raft.WithPreVote]. It retries in the same way as RequestVote.
func (t *trackingTransport) RequestPreVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse) error {
	return retryOnStaleConn(func() error { return t.raftTransport.RequestPreVote(id, target, request, response) })
}

// quickFailureLimit separates a request that fails quickly, which suggests a dead connection, from one
// that fails slowly, which suggests a member that does not respond.
const quickFailureLimit = connRefusedTimeout

// retryOnStaleConn calls send, and calls it again if it fails within quickFailureLimit.
//
// After a member has restarted, the pooled connections to its previous process are dead, and a
// request on one of them fails immediately. Each failure discards one connection, so there are
// enough attempts to empty the pool and then dial a new connection.
func retryOnStaleConn(send func() error) (err error) {
	for range MaxIdleStreams + 1 {
		start := time.Now()
		err = send()
		if err == nil || time.Since(start) > quickFailureLimit {
			break
		}
	}
	return err
}

// MaxIdleStreams is the maximum number of idle Raft connections (streams) that are pooled for each member.
const MaxIdleStreams = 3
