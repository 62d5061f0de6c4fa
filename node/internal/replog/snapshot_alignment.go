package replog

import "sync/atomic"

// A snapshotAlignedLog is a [raft.LogStore] that continues seamlessly from the most recently restored
// snapshot. To restore a snapshot here means to load it into the state machine, at startup or when
// the leader has sent it.
//
// When a member takes a snapshot itself, the snapshot's last entry is also in its log. That need not
// be so for a snapshot that the leader sent or that a recovery created: the log may end before that
// entry, begin after it, or have a conflicting entry at its index. In several places, Raft
// nevertheless consults only the log. This type and the [followerGuard] work around the consequences.
type snapshotAlignedLog struct {
	*tailRepairLog // the next layer of the log store, which provides discardPrefix

	restoredIndex atomic.Uint64 // the last index of the restored snapshot, or 0 if there is none
}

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
	s.restoredIndex.Store(index)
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
	return max(last, s.restoredIndex.Load()), nil
}
