package replog

import (
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// A snapshotAlignedLog is a [raft.LogStore] that continues seamlessly from the most recently restored
// snapshot. To restore a snapshot here means to load it into the state machine, at startup or when
// the leader has sent it.
//
// When a member takes a snapshot itself, the snapshot's last entry is also in its log. That need not
// be so for a snapshot that the leader sent or that a recovery created: the log may end before that
// entry, begin after it, or have a conflicting entry at its index. In several places, Raft
// nevertheless consults only the log. This type works around the consequences.
type snapshotAlignedLog struct {
	*tailRepairLog // the next layer of the log store, which provides discardPrefix

	boundary atomic.Pointer[snapshotBoundary] // nil until a snapshot has been restored
}

// A snapshotBoundary identifies the last entry that a snapshot includes.
type snapshotBoundary struct{ index, term uint64 }

// alignWithSnapshot records that a snapshot ending at the given index and term has been restored.
//
// Unless the log contains that same entry, all entries up to index are discarded. They either
// conflict with what was committed or stop short of the snapshot, so they must never be sent to
// another member as if they led up to it. Later entries remain, and the leader overwrites them in
// the usual way if they conflict with its own.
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

// LastIndex implements [raft.LogStore]. The result is at least the index of the restored snapshot.
//
// Raft takes a snapshot when LastIndex minus the index of its newest snapshot reaches a threshold.
// This package schedules snapshots itself, and sets that threshold to [math.MaxUint64] so that it is
// never reached. But if the log ended one entry before the snapshot, the unsigned difference would
// wrap around to exactly that value, and Raft would take a new snapshot at every check.
func (s *snapshotAlignedLog) LastIndex() (uint64, error) {
	last, err := s.tailRepairLog.LastIndex()
	if err != nil {
		return last, err
	}
	if end := s.boundary.Load(); end != nil {
		last = max(last, end.index)
	}
	return last, nil
}

// correctAppendEntries adjusts an incoming AppendEntries request to work around two faults in the way
// Raft handles it. Other requests are returned unchanged.
func (s *snapshotAlignedLog) correctAppendEntries(rpc raft.RPC) raft.RPC {
	request, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return rpc
	}
	corrected := *request // with an in-memory transport, the sender shares the original

	// Raft adopts the leader's commit index up to the end of its own log, even if the request shows
	// only that a shorter prefix of the two logs matches. It could then apply a local entry that was
	// never committed. So limit the commit index to the index at which the request ends.
	corrected.LeaderCommitIndex = committedMatchIndex(request)

	// Raft checks the entry that precedes the new ones against its log. If that entry is the last one
	// in the snapshot, the log may not have it or may have had a conflicting entry there. Raft would
	// reject the request, and the leader would send the snapshot again and again. So compare the entry
	// with the snapshot here. If they match, set the previous index to 0, which makes Raft skip its check.
	if end := s.boundary.Load(); end != nil && request.PrevLogEntry == end.index && request.PrevLogTerm == end.term {
		corrected.PrevLogEntry, corrected.PrevLogTerm = 0, 0
	}

	rpc.Command = &corrected
	return rpc
}
