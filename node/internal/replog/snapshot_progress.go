package replog

import (
	"io"
	"sync/atomic"
)

// SnapshotProgress describes the transfer of a snapshot from the leader to a member that is too far
// behind to catch up from log entries alone.
type SnapshotProgress struct {
	// Transferred is the number of bytes sent or received so far, and Size is the total. They are
	// equal while the member restores the snapshot that it has received.
	Transferred, Size int64

	// Attempt is the number of snapshots that the member has been sent since it last accepted log
	// entries, including this one. Only the receiver counts them, so on the leader it is 0.
	Attempt int
}

// SnapshotProgress returns the progress of the snapshot that is being sent to the member with the
// given ID. It returns false unless this node is the sender or the receiver of such a snapshot.
func (l *Raft) SnapshotProgress(id string) (SnapshotProgress, bool) {
	var transfer *snapshotTransfer
	if id == l.config.ID {
		transfer = l.receiver.current.Load() // the snapshot that this node is receiving
	} else {
		transfer = l.tracker.backlogs.outgoingSnapshot(id) // the snapshot that this node is sending
	}
	if transfer == nil {
		return SnapshotProgress{}, false
	}
	return SnapshotProgress{
		Transferred: transfer.bytesRead.Load(),
		Size:        transfer.size,
		Attempt:     transfer.attempt,
	}, true
}

// A snapshotTransfer is an [io.Reader] for a snapshot that is being sent or received. It counts the
// bytes read, so that other goroutines can report the progress.
type snapshotTransfer struct {
	content   io.Reader
	size      int64 // total size in bytes
	attempt   int   // see [SnapshotProgress.Attempt]
	bytesRead atomic.Int64
}

func (t *snapshotTransfer) Read(p []byte) (int, error) {
	n, err := t.content.Read(p)
	t.bytesRead.Add(int64(n))
	return n, err
}
