package replog

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// reconcileLogWithSnapshot makes the log consistent with the newest snapshot before Raft starts. It
// returns the last index that the two cover together. If it deleted entries, dropped describes them
// for a log message. path is the log's file, and is used only in errors.
//
// A snapshot contains only committed entries, so it takes precedence over the log:
//
//   - If the log's entry at the snapshot's last index has a different term, the log has diverged
//     from the cluster's at that entry or earlier, and all of it is deleted. Raft would not notice
//     the conflict, and the leader would send a snapshot again and again. The node's current term
//     and vote are unaffected, since they are promises to other members.
//   - If the log has no entry at that index, any earlier entries are deleted. They are left over
//     from before a leader sent the snapshot.
//
// Unless the log has diverged, the entries after the snapshot are retained, because the node may
// have acknowledged them. If one of them is missing or damaged, the error is a [DamagedLogError].
func reconcileLogWithSnapshot(
	path string, log raft.LogStore, snapshots raft.SnapshotStore,
) (last uint64, dropped string, err error) {
	var snapshot raft.SnapshotMeta // zero if there is no snapshot
	list, err := snapshots.List()
	if err != nil {
		return 0, "", fmt.Errorf("node: list snapshots: %w", err)
	}
	if len(list) > 0 {
		snapshot = *list[0]
	}

	first, err := log.FirstIndex()
	if err != nil {
		return 0, "", fmt.Errorf("node: read log: %w", err)
	}
	last, err = log.LastIndex()
	if err != nil {
		return 0, "", fmt.Errorf("node: read log: %w", err)
	}
	if last == 0 {
		return snapshot.Index, "", nil // the log is empty
	}

	entry, found, err := readEntry(log, snapshot.Index)
	if err != nil {
		return 0, "", err
	}
	conflicts := found && entry.Term != snapshot.Term
	if !found {
		// A running node deletes only the part of a diverged log that a snapshot includes. The rest may
		// contain a configuration that was never committed.
		if entry, found, err = readEntry(log, snapshot.Index+1); err != nil {
			return 0, "", err
		}
		conflicts, found = found && entry.Term < snapshot.Term, false
	}
	switch {
	case conflicts:
		if err := log.DeleteRange(first, last); err != nil {
			return 0, "", fmt.Errorf("node: drop a log that differs from its snapshot: %w", err)
		}
		dropped = fmt.Sprintf("entries %d to %d: entry %d has term %d in the log, but the snapshot ends with term %d",
			first, last, entry.Index, entry.Term, snapshot.Term)
		return snapshot.Index, dropped, nil
	case !found && first <= snapshot.Index:
		if err := log.DeleteRange(first, snapshot.Index); err != nil {
			return 0, "", fmt.Errorf("node: drop entries that a snapshot replaced: %w", err)
		}
		dropped = fmt.Sprintf("entries from %d that the snapshot at %d replaced", first, snapshot.Index)
	}
	if last <= snapshot.Index {
		return snapshot.Index, dropped, nil
	}
	if err := checkNoGapAfterSnapshot(path, log, snapshot.Index, last); err != nil {
		return 0, "", err
	}
	return last, dropped, nil
}

// checkNoGapAfterSnapshot returns an error unless the log has every entry that follows snapshotIndex,
// up to and including last. Reading the entries also verifies their checksums.
func checkNoGapAfterSnapshot(path string, log raft.LogStore, snapshotIndex, last uint64) error {
	for index := snapshotIndex + 1; index <= last; index++ {
		_, found, err := readEntry(log, index)
		if err != nil {
			return err
		}
		if !found {
			cause := fmt.Errorf("incomplete Raft log: entry %d is missing "+
				"(the newest snapshot ends at %d, the log at %d)",
				index, snapshotIndex, last)
			return &DamagedLogError{Path: path, Cause: cause}
		}
	}
	return nil
}

// readEntry returns the entry at index, and reports whether the log has one. Indexes start at 1, so
// index 0 is never found.
func readEntry(log raft.LogStore, index uint64) (entry raft.Log, found bool, err error) {
	if index == 0 {
		return entry, false, nil
	}
	err = log.GetLog(index, &entry)
	if errors.Is(err, raft.ErrLogNotFound) {
		return entry, false, nil
	}
	var damagedErr *DamagedLogError
	if errors.As(err, &damagedErr) {
		return entry, false, err // its message already names the entry
	}
	if err != nil {
		return entry, false, fmt.Errorf("node: read entry %d: %w", index, err)
	}
	return entry, true, nil
}
