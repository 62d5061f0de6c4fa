package replog

import (
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// A voteTimer is a transport that measures how long other members take to vote, which includes their disk writes.
type voteTimer struct {
	raftTransport
	heartbeatTimeout time.Duration
	slowestVote      atomic.Int64 // the longest time.Duration of a vote since a leader was last known
}

// RequestVote implements [raft.Transport].
func (v *voteTimer) RequestVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestVoteRequest, response *raft.RequestVoteResponse) error {
	start := time.Now()
	err := v.raftTransport.RequestVote(id, target, request, response)
	if took := int64(time.Since(start)); err == nil && took > v.slowestVote.Load() {
		v.slowestVote.Store(took)
	}
	return err
}

// RequestPreVote implements [raft.WithPreVote]. A member that responds late has probably been writing its own
// candidacy, and requests this node's vote at the same moment. Let that request win, or the vote would be split.
func (v *voteTimer) RequestPreVote(id raft.ServerID, target raft.ServerAddress,
	request *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse) error {
	start := time.Now()
	err := v.raftTransport.RequestPreVote(id, target, request, response)
	if err == nil && time.Since(start) > v.heartbeatTimeout {
		time.Sleep(raftHeartbeatInterval(v.heartbeatTimeout))
	}
	return err
}

// electionTimeout returns how long a candidate must wait for votes. The candidate and then each voter write a term
// and a vote, so an election takes four writes. On fast disks, the result is the heartbeat timeout.
func (l *Raft) electionTimeout() time.Duration {
	needed := max(5*l.stores.stable.writes.expectedTime(), 2*time.Duration(l.votes.slowestVote.Load()))
	return max(l.config.HeartbeatTimeout, min(needed, l.config.RequestTimeout))
}

// adjustElectionTimeout passes the current [Raft.electionTimeout] to Raft, which uses it from its next election.
func (l *Raft) adjustElectionTimeout() {
	if _, hasLeader := l.Leader(); hasLeader {
		l.votes.slowestVote.Store(0)
	}
	timeout := l.electionTimeout()
	// Allow a request to wait for one more election, since the first one may have started with a short timeout.
	l.extraLeaderWait.Store(int64(2 * (timeout - l.config.HeartbeatTimeout)))

	config := l.raft.ReloadableConfig()
	config.ElectionTimeout = timeout
	if l.HasLeaderRole() { // the timeout then limits a leadership transfer, on which transferGuard relies
		config.ElectionTimeout = l.config.HeartbeatTimeout
	}
	if err := l.raft.ReloadConfig(config); err != nil {
		l.config.Logger.Error("failed to adjust the election timeout", "error", err)
	}
}
