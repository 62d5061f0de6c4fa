package replog

import (
	"time"

	"github.com/hashicorp/raft"
)

// LastContact implements [Log]. It returns when this member last had evidence of a working quorum,
// from which callers judge how stale its state may be.
//
// For a leader, that is normally the current time, because a leader without a quorum steps down when
// its lease expires. The result can therefore be too recent by the length of the lease. For any
// other member, and once the log has stopped, it is Raft's own last contact: when the member last
// accepted a request from a leader, granted a vote or stepped down.
//
// The result is the zero time if this member has not known a leader since the log was opened.
func (l *Raft) LastContact() time.Time {
	if l.isSoleVoterWithoutDisk() {
		return time.Now()
	}
	// Raft may have recorded a contact for a vote, which alone is no evidence of a quorum.
	if l.LeaderLastSeen().IsZero() {
		return time.Time{}
	}
	// Once the log has stopped, Raft's role may no longer be updated.
	if l.Err() != nil {
		return l.raft.LastContact()
	}
	if l.raft.State() == raft.Leader {
		// Raft's role may be out of date: only Raft's main loop makes a leader step down, and that loop
		// may be stuck in a disk write. Heartbeats continue meanwhile, and the transport (l.tracker)
		// records when a response shows that a later term has begun. From that time on, this node must
		// not appear to be up to date.
		if deposed := l.tracker.lastDeposition.Load(); deposed != nil && deposed.term == l.raft.CurrentTerm() {
			return deposed.rejectedAt
		}
		return time.Now()
	}
	return l.raft.LastContact()
}

// A deposition records that this node has been deposed as leader: another member rejected one of
// its requests because that member was already in a later term.
type deposition struct {
	term       uint64    // the term in which this node was the leader
	rejectedAt time.Time // the time of the first such rejection
}

// recordDeposition records that a member in a later term has rejected a request that this node sent
// in the given term. It does nothing if that term or a later one is already recorded.
func (t *trackingTransport) recordDeposition(term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if last := t.lastDeposition.Load(); last == nil || last.term < term {
		t.lastDeposition.Store(&deposition{term: term, rejectedAt: time.Now()})
	}
}
