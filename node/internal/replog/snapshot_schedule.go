package replog

import (
	"math/rand/v2"
	"time"
)

// This file decides when to take a snapshot. Raft's own rule considers only the number of new
// entries, so it would rewrite even a very large state every few thousand entries. That rule is
// disabled in favour of one that also considers sizes.

const (
	// By default, a snapshot is not due until the log has grown by snapshotEntryThreshold entries, or
	// by snapshotByteThreshold bytes of commands.
	snapshotEntryThreshold = 8192
	snapshotByteThreshold  = 8 << 20

	// maxSnapshotAmplification limits the bytes of snapshots that are written per byte of commands.
	// In addition to reaching one of the thresholds, the new commands must amount to the size of the
	// previous snapshot divided by this factor: 10 MiB after a snapshot of 320 MiB. A lower value would
	// save writes but slow down startup, which applies all the commands that follow the snapshot.
	maxSnapshotAmplification = 32
)

// isSnapshotDue reports whether to take a snapshot, given that the log has grown by newEntries
// entries and newBytes bytes of commands since a snapshot of lastSize bytes. If c.SnapshotAfter is
// set, only the number of entries matters.
func (c *RaftConfig) isSnapshotDue(newEntries uint64, newBytes, lastSize int64) bool {
	if c.SnapshotAfter != 0 {
		return newEntries >= c.SnapshotAfter
	}
	reachedThreshold := newEntries >= snapshotEntryThreshold || newBytes >= snapshotByteThreshold
	return reachedThreshold && newBytes*maxSnapshotAmplification >= lastSize
}

// snapshotLoop periodically takes a snapshot if one is due. It runs until the log is closed.
func (l *Raft) snapshotLoop() {
	var bytesAtLastSnapshot int64 // the value of appliedBytes when this loop last took a snapshot
	for {
		// The jitter makes it unlikely that all members write their snapshots at the same moment.
		timer := time.NewTimer(l.config.SnapshotInterval + rand.N(l.config.SnapshotInterval))
		select {
		case <-l.stopLoops:
			timer.Stop()
			return
		case <-timer.C:
		}

		last := l.stores.snapshots.newestInfo()
		appliedBytes := l.fsm.appliedBytes.Load()
		newEntries := max(l.raft.LastIndex(), last.index) - last.index // max prevents an underflow
		if !l.config.isSnapshotDue(newEntries, appliedBytes-bytesAtLastSnapshot, last.size) {
			continue
		}
		// If the snapshot fails, Raft logs the error, and the next iteration tries again.
		if err := l.TakeSnapshot(); err == nil {
			bytesAtLastSnapshot = appliedBytes
		}
	}
}
