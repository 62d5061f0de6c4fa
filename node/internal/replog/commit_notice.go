package replog

import "github.com/hashicorp/raft"

// appliedIndexIfLeader returns an index up to which this node's log of that term is committed, or 0 if it does not lead in that
// term. The index is read first: in a later term it may stand for other entries.
func (l *Raft) appliedIndexIfLeader(term uint64) uint64 {
	index := l.AppliedIndex()
	if l.leaderTerm.Load() == nil || !l.HasLeaderRole() || l.raft.CurrentTerm() != term {
		return 0
	}
	return index
}

// newCommitNotice returns the request that Raft's timer would send after one that the member has accepted. It returns nil
// if that would tell the member nothing new.
func newCommitNotice(accepted *raft.AppendEntriesRequest, committed uint64) *raft.AppendEntriesRequest {
	notice := *accepted
	if n := len(accepted.Entries); n > 0 {
		notice.PrevLogEntry, notice.PrevLogTerm = accepted.Entries[n-1].Index, accepted.Entries[n-1].Term
	}
	notice.Entries, notice.LeaderCommitIndex = nil, min(committed, notice.PrevLogEntry)
	if notice.LeaderCommitIndex <= accepted.LeaderCommitIndex {
		return nil
	}
	return &notice
}

// commitNoticeLoop tells a member of commits, until its pipeline is closed or broken. Raft would do so only with the next
// entry, or after 50 to 100 ms. While more commands are being committed, that next entry is soon enough.
func (l *Raft) commitNoticeLoop(p *trackingPipeline) {
	for {
		drained, answered := l.batcher.drained.Next(), p.acceptedChanged.Next()
		if !l.batcher.hasInFlight() && l.sendCommitNotice(p) != nil {
			return // Raft's next request fails too
		}
		select {
		case <-drained:
		case <-answered:
		case <-p.closed:
			return
		}
	}
}

// sendCommitNotice sends nothing while a request is unanswered: the pipeline has room for two, and entries come first.
func (l *Raft) sendCommitNotice(p *trackingPipeline) error {
	p.sendLock <- struct{}{}
	defer p.sendLock.Give()
	if p.lastSent == nil || p.lastSent != p.lastAccepted.Load() {
		return nil
	}
	notice := newCommitNotice(p.lastSent, l.appliedIndexIfLeader(p.lastSent.Term))
	if notice == nil {
		return nil
	}
	p.lastSent = notice
	_, err := p.AppendPipeline.AppendEntries(notice, &raft.AppendEntriesResponse{})
	return err
}
