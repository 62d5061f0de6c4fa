package replog

import (
	"io"
	"sync/atomic"
)

// SnapshotProgress says how far a snapshot is on its way from the leader to a member.
type SnapshotProgress struct {
	Transferred, Size int64 // in bytes; they are equal while the member restores the snapshot
	// Attempt counts the snapshots since the member last accepted entries, this one included. Only the
	// member itself knows it: at the leader it is 0.
	Attempt int
}

// SnapshotProgress returns the progress of the snapshot that a member is getting, if this node is that
// member or sends the snapshot.
func (l *Raft) SnapshotProgress(id string) (SnapshotProgress, bool) {
	content := l.receiver.current.Load()
	if id != l.config.ID {
		content = l.tracker.backlogs.outgoingSnapshot(id)
	}
	if content == nil {
		return SnapshotProgress{}, false
	}
	return SnapshotProgress{Transferred: content.bytesRead.Load(), Size: content.size, Attempt: content.attempt}, true
}

// snapshotTransfer is the content of a snapshot in transfer.
type snapshotTransfer struct {
	content   io.Reader
	size      int64
	attempt   int
	bytesRead atomic.Int64
}

func (c *snapshotTransfer) Read(into []byte) (int, error) {
	n, err := c.content.Read(into)
	c.bytesRead.Add(int64(n))
	return n, err
}
