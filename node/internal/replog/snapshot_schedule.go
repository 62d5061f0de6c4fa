package replog

import (
	"math/rand/v2"
	"time"
)

const (
	// snapshotEntryThreshold and snapshotByteThreshold are how far the log grows at least before a snapshot is due: one is enough.
	snapshotEntryThreshold = 8192
	snapshotByteThreshold  = 8 << 20
	// maxSnapshotAmplification is how many bytes of snapshots are written at most for each byte of commands. A smaller
	// one would make a start slower, which applies all commands after the snapshot.
	maxSnapshotAmplification = 32
)

// isSnapshotDue reports whether the log has grown enough since the last snapshot, which had this size.
func (c *RaftConfig) isSnapshotDue(entries uint64, bytes, size int64) bool {
	if c.SnapshotAfter != 0 {
		return entries >= c.SnapshotAfter
	}
	return (entries >= snapshotEntryThreshold || bytes >= snapshotByteThreshold) && bytes*maxSnapshotAmplification >= size
}

// snapshotLoop writes the snapshots that are due. Raft's own rule knows only the number of entries.
func (l *Raft) snapshotLoop() {
	var before int64 // bytes of commands that were applied at the last snapshot
	for {
		timer := time.NewTimer(l.config.SnapshotInterval + rand.N(l.config.SnapshotInterval)) // not all members at once
		select {
		case <-l.stopLoops:
			timer.Stop()
			return
		case <-timer.C:
		}
		last, bytes := l.stores.snapshots.newestInfo(), l.machine.appliedBytes.Load()
		entries := max(l.raft.LastIndex(), last.index) - last.index
		if l.config.isSnapshotDue(entries, bytes-before, last.size) && l.TakeSnapshot() == nil { // Raft logs a failure
			before = bytes
		}
	}
}
