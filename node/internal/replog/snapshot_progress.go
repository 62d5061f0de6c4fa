package replog

import (
	"io"
	"sync/atomic"
)

// SnapshotProgress says how far a snapshot is on its way from the leader to a member.
type SnapshotProgress struct {
	Done, Size int64 // in bytes; they are equal while the member restores the snapshot
	// Attempt counts the snapshots since the member last accepted entries, this one included. Only the
	// member itself knows it: at the leader it is 0.
	Attempt int
}

// SnapshotTo returns the progress of the snapshot that a member is getting, if this node is that
// member or sends the snapshot.
func (l *Raft) SnapshotTo(id string) (SnapshotProgress, bool) {
	content := l.receiver.current.Load()
	if id != l.config.ID {
		content = l.acks.backlogs.snapshotTo(id)
	}
	if content == nil {
		return SnapshotProgress{}, false
	}
	return SnapshotProgress{Done: content.done.Load(), Size: content.size, Attempt: content.attempt}, true
}

// countedSnapshot is the content of a snapshot in transfer.
type countedSnapshot struct {
	content io.Reader
	size    int64
	attempt int
	done    atomic.Int64
}

func (c *countedSnapshot) Read(into []byte) (int, error) {
	n, err := c.content.Read(into)
	c.done.Add(int64(n))
	return n, err
}
