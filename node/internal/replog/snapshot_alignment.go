package replog

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// snapshotAlignedLog makes the log continue from the newest restored snapshot. Raft asks only the log whether
// it has the snapshot's last entry, and how far it reaches. If the log begins right after the
// snapshot (after a recovery, or when a leader sent the snapshot), the log's own answers would be
// wrong.
type snapshotAlignedLog struct {
	*tailRepairLog
	boundary atomic.Pointer[snapshotBoundary] // nil before the first restore
}

// snapshotBoundary is the last entry that a snapshot holds.
type snapshotBoundary struct{ index, term uint64 }

// alignWithSnapshot makes the log continue from a snapshot that ends with this entry. If the log does not have
// this entry, everything up to it is dropped: those entries differ from what was committed, or end
// too early, and no member must be sent them followed by the snapshot's end. Entries after it are
// replaced by the leader's as usual.
func (s *snapshotAlignedLog) alignWithSnapshot(index, term uint64) error {
	entry, found, err := readEntry(s.LogStore, index)
	if err != nil {
		return err
	}
	if !found || entry.Term != term {
		s.discardPrefix(index)
	}
	s.boundary.Store(&snapshotBoundary{index, term})
	return nil
}

// LastIndex implements raft.LogStore. Raft subtracts the index of its newest snapshot from it. If
// the log ended just before that, the result would wrap around, and a snapshot be due at every check.
func (s *snapshotAlignedLog) LastIndex() (uint64, error) {
	last, err := s.tailRepairLog.LastIndex()
	if end := s.boundary.Load(); end != nil && err == nil {
		last = max(last, end.index)
	}
	return last, err
}

// correctAppendEntries returns another member's request in the form that this node's Raft must get, because
// Raft judges two things wrongly.
//
// First, Raft takes over the leader's commit index as far as its own log reaches, even if the
// request shows only an earlier part of the two logs to be the same. So it could apply an entry of
// its own that was never committed.
//
// Second, Raft looks in its log for the entry that comes before the request's entries. If that is
// the last entry of a snapshot, the log may lack it, or may have had another entry at that index.
// The leader would then send the snapshot again and again. The last entry of a snapshot was
// committed, so there is nothing to compare.
func (s *snapshotAlignedLog) correctAppendEntries(rpc raft.RPC) raft.RPC {
	request, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return rpc
	}
	own := *request // a copy: in one process, sender and receiver share the request
	own.LeaderCommitIndex = committedMatchIndex(request)
	if end := s.boundary.Load(); end != nil && request.PrevLogEntry == end.index && request.PrevLogTerm == end.term {
		own.PrevLogEntry, own.PrevLogTerm = 0, 0
	}
	rpc.Command = &own
	return rpc
}
