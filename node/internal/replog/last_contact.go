package replog

import (
	"time"

	"github.com/hashicorp/raft"
)

// LastContact returns when this member last knew of a majority. For a leader that is the current
// time: it steps down when its lease ends, so a leader that was cut off is believed for one lease
// too long. For any other member it is when it last heard from a leader. It is zero if this member
// never knew a leader: Raft also counts a vote that this member gave, which does not prove a
// majority. A leader that cannot step down reports when a member first refused its term.
func (l *Raft) LastContact() time.Time {
	if l.LeaderLastSeen().IsZero() {
		return time.Time{}
	}
	if l.Err() != nil {
		return l.raft.LastContact()
	}
	if l.raft.State() == raft.Leader {
		// Only Raft's loop makes a leader step down, and the loop may hang in a write to the disk.
		if deposed := l.tracker.lastDeposition.Load(); deposed != nil && deposed.term == l.raft.CurrentTerm() {
			return deposed.rejectedAt
		}
		return time.Now()
	}
	return l.raft.LastContact()
}

// deposition records when a member first refused this node's leadership of a term.
type deposition struct {
	term       uint64
	rejectedAt time.Time
}

// recordDeposition records that a member has refused a request of this term because it knows a later one.
func (t *trackingTransport) recordDeposition(term uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if last := t.lastDeposition.Load(); last == nil || last.term < term {
		t.lastDeposition.Store(&deposition{term, time.Now()})
	}
}
