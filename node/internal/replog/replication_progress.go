package replog

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// A replicationProgress records when a follower last had every entry that its leader had committed.
//
// Heartbeats do not show that, because they carry no commit index. They continue while the follower cannot write or
// receives a snapshot, and after a partition they resume up to ten seconds before the entries do.
type replicationProgress struct {
	mu          sync.Mutex
	targetIndex uint64    // a commit index that the follower has yet to reach, or 0
	targetAt    time.Time // when the leader's request with that index arrived
	currentAt   time.Time // the same time for the latest target that was reached; zero before the first
}

// recordCommitIndex records the commit index in a leader's request that has just arrived. applied is Raft's applied
// index. An earlier target is retained until it is reached, or a follower that lags would never reach any.
func (p *replicationProgress) recordCommitIndex(commitIndex, applied uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.advanceLocked(applied)
	if p.targetIndex == 0 {
		p.targetIndex, p.targetAt = commitIndex, time.Now()
	}
}

// lastCurrent returns the latest time at which the leader had committed nothing beyond the given applied index,
// and whether it is known to have committed more since.
func (p *replicationProgress) lastCurrent(applied uint64) (at time.Time, isBehind bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.advanceLocked(applied)
	return p.currentAt, p.targetIndex != 0
}

func (p *replicationProgress) advanceLocked(applied uint64) {
	if p.targetIndex != 0 && applied >= p.targetIndex {
		p.targetIndex, p.currentAt = 0, p.targetAt
	}
}

// recordRequest updates l.progress from a request that Raft is about to receive.
func (l *Raft) recordRequest(rpc raft.RPC) {
	if request, ok := rpc.Command.(*raft.AppendEntriesRequest); ok && request.Term >= l.raft.CurrentTerm() {
		l.progress.recordCommitIndex(request.LeaderCommitIndex, l.raft.AppliedIndex())
	}
}

// recordLeaderProgress records the state of a leader as current, for the time after it has stepped down.
func (l *Raft) recordLeaderProgress() {
	if l.leaderTerm.Load() == nil {
		return
	}
	contact := l.LastContact()
	l.progress.mu.Lock()
	defer l.progress.mu.Unlock()
	l.progress.targetIndex, l.progress.currentAt = 0, contact
}

// CurrentAsOf implements [Log].
//
// An idle leader repeats its commit index only once a second. A follower that has kept up with those requests
// therefore counts as current for as long as the leader's heartbeats arrive.
func (l *Raft) CurrentAsOf() time.Time {
	contact := l.LastContact()
	if l.leaderTerm.Load() != nil || l.isSoleVoterWithoutDisk() {
		return contact
	}
	current, isBehind := l.progress.lastCurrent(l.raft.AppliedIndex())
	if !isBehind && contact.Sub(current) <= AppliedIndexSyncInterval+2*l.config.HeartbeatTimeout {
		return contact
	}
	return current
}
