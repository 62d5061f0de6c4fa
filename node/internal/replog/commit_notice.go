package replog

import "github.com/hashicorp/raft"

// This file lets followers learn of a commit without delay.
//
// A Raft leader sends its commit index along with the next entry or, if there is none, when a timer
// expires after 50 to 100 ms. A command that was proposed at a follower would take that much longer to
// be applied there.
//
// So once the leader has no more commands in flight (submitted to Raft but not yet complete), it sends
// each follower a commit notice: an AppendEntries request with no entries and the new commit index. The
// notice travels on the follower's pipeline, the connection over which Raft streams entries. Raft's
// timer could have sent the same request, so followers need no special support for it.

// appliedIndexIfLeader returns the index that a commit notice of the given term may announce. That is
// this node's applied index, since whatever has been applied is committed. It returns 0 unless this
// node is the leader in that term and has applied the entries of earlier terms.
func (l *Raft) appliedIndexIfLeader(term uint64) uint64 {
	// Read the index before checking the term. If a later term began between a check and the read,
	// the index could refer to another leader's entries.
	index := l.AppliedIndex()
	// A new leader sets leaderTerm once it has applied the entries of earlier terms.
	if l.leaderTerm.Load() == nil || !l.HasLeaderRole() || l.raft.CurrentTerm() != term {
		return 0
	}
	return index
}

// newCommitNotice returns a commit notice for a follower that has accepted the given request. It
// returns nil if the notice would not advance the commit index beyond the one in that request.
//
// The two logs are known to match only up to the end of the accepted request. The notice therefore
// names that entry as its previous entry, and commits nothing beyond it.
func newCommitNotice(accepted *raft.AppendEntriesRequest, commitIndex uint64) *raft.AppendEntriesRequest {
	notice := *accepted
	if n := len(accepted.Entries); n > 0 {
		last := accepted.Entries[n-1]
		notice.PrevLogEntry, notice.PrevLogTerm = last.Index, last.Term
	}
	notice.Entries = nil
	notice.LeaderCommitIndex = min(commitIndex, notice.PrevLogEntry)
	if notice.LeaderCommitIndex <= accepted.LeaderCommitIndex {
		return nil
	}
	return &notice
}

// commitNoticeLoop sends commit notices through p, Raft's replication pipeline to one follower, until
// the pipeline is closed or a send fails. It checks whether a notice is due each time the leader's
// in-flight commands have all completed, and each time the follower accepts a request.
func (l *Raft) commitNoticeLoop(p *trackingPipeline) {
	for {
		// Subscribe before checking, so that no event is missed.
		drained := l.batcher.drained.Next()
		accepted := p.acceptedChanged.Next()

		// While commands are in flight, their entries carry the commit index soon enough.
		if !l.batcher.hasInFlight() {
			if err := l.sendCommitNotice(p); err != nil {
				return // Raft will notice the broken pipeline when it sends its next request
			}
		}

		select {
		case <-drained:
		case <-accepted:
		case <-p.closed:
			return
		}
	}
}

// sendCommitNotice sends a commit notice through p, if that would advance the follower's commit index.
//
// It sends nothing until the follower has accepted the last request. The pipeline holds only two
// outstanding requests ([raft.DefaultMaxRPCsInFlight]), and a notice should not take the place of
// new entries.
func (l *Raft) sendCommitNotice(p *trackingPipeline) error {
	p.sendLock <- struct{}{} // acquire the lock, which is a channel
	defer p.sendLock.Release()
	lastRequestAccepted := p.lastSent != nil && p.lastSent == p.lastAccepted.Load()
	if !lastRequestAccepted {
		return nil
	}
	// If this node is no longer the leader, commitIndex is 0, which yields no notice.
	commitIndex := l.appliedIndexIfLeader(p.lastSent.Term)
	notice := newCommitNotice(p.lastSent, commitIndex)
	if notice == nil {
		return nil
	}
	p.lastSent = notice
	// Bypass p.AppendEntries, which would acquire sendLock again.
	_, err := p.AppendPipeline.AppendEntries(notice, &raft.AppendEntriesResponse{})
	return err
}
