package replog

import (
	"math/rand/v2"
	"time"
)

const (
	// usualEntries and usualBytes are how far the log grows at least before a snapshot is due: one is enough.
	usualEntries = 8192
	usualBytes   = 8 << 20
	// snapshotFactor is how many bytes of snapshots are written at most for each byte of commands. A smaller
	// one would make a start slower, which applies all commands after the snapshot.
	snapshotFactor = 32
)

// snapshotDue reports whether the log has grown enough since the last snapshot, which had this size.
func (c *RaftConfig) snapshotDue(entries uint64, bytes, size int64) bool {
	if c.SnapshotAfter != 0 {
		return entries >= c.SnapshotAfter
	}
	return (entries >= usualEntries || bytes >= usualBytes) && bytes*snapshotFactor >= size
}

// keepCompact writes the snapshots that are due. Raft's own rule knows only the number of entries.
func (l *Raft) keepCompact() {
	var before int64 // bytes of commands that were applied at the last snapshot
	for {
		timer := time.NewTimer(l.config.SnapshotInterval + rand.N(l.config.SnapshotInterval)) // not all members at once
		select {
		case <-l.stop:
			timer.Stop()
			return
		case <-timer.C:
		}
		last, bytes := l.stores.snapshots.last(), l.machine.bytes.Load()
		entries := max(l.raft.LastIndex(), last.index) - last.index
		if l.config.snapshotDue(entries, bytes-before, last.size) && l.TakeSnapshot() == nil { // Raft logs a failure
			before = bytes
		}
	}
}
