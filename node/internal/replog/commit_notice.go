package replog

import "github.com/hashicorp/raft"

// committedIn returns an index up to which this node's log of that term is committed, or 0 if it does not lead in that
// term. The index is read first: in a later term it may stand for other entries.
func (l *Raft) committedIn(term uint64) uint64 {
	index := l.AppliedIndex()
	if l.leadership.Load() == nil || !l.Leads() || l.raft.CurrentTerm() != term {
		return 0
	}
	return index
}

// commitNotice returns the request that Raft's timer would send after one that the member has accepted. It returns nil
// if that would tell the member nothing new.
func commitNotice(accepted *raft.AppendEntriesRequest, committed uint64) *raft.AppendEntriesRequest {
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

// announce tells a member of commits, until its pipeline is closed or broken. Raft would do so only with the next
// entry, or after 50 to 100 ms. While more commands are being committed, that next entry is soon enough.
func (l *Raft) announce(p *notedPipeline) {
	for {
		drained, answered := l.batches.drained.Next(), p.answered.Next()
		if !l.batches.busy() && l.sendNotice(p) != nil {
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

// sendNotice sends nothing while a request is unanswered: the pipeline has room for two, and entries come first.
func (l *Raft) sendNotice(p *notedPipeline) error {
	p.sending <- struct{}{}
	defer p.sending.Give()
	if p.last == nil || p.last != p.accepted.Load() {
		return nil
	}
	notice := commitNotice(p.last, l.committedIn(p.last.Term))
	if notice == nil {
		return nil
	}
	p.last = notice
	_, err := p.AppendPipeline.AppendEntries(notice, &raft.AppendEntriesResponse{})
	return err
}
