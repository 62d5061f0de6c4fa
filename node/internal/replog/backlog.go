package replog

import (
	"io"
	"math"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// A member that is far behind catches up in two steps: the leader sends it a snapshot, and then the
// entries that follow the snapshot. This file calls those entries the member's backlog.
//
// hashicorp/raft compacts its log without regard to what members still need. If the transfer of the
// snapshot takes long, the backlog is gone by the time it completes. The leader must then send a
// newer snapshot, and this can repeat for ever. The leader therefore excludes backlogs from
// compaction, within the limits that [Raft.pruneBacklogs] enforces.

const (
	// backlogMarginBytes limits a backlog: its commands may exceed the size of the snapshot by this
	// many bytes. Beyond that, it is cheaper to send a new snapshot than the entries.
	backlogMarginBytes = 64 << 20

	// backlogIdleTimeout is how long a backlog is retained for a member that acknowledges no
	// heartbeats.
	backlogIdleTimeout = 5 * time.Minute
)

// A backlogTracker records the backlog of each member that is catching up from a snapshot.
type backlogTracker struct {
	// appliedBytes returns the total size of the commands that this node has applied since the log
	// was opened.
	appliedBytes func() int64

	mu       sync.Mutex // guards byMember and its values
	byMember map[raft.ServerID]*memberBacklog
}

// A memberBacklog describes what one member still needs in order to catch up.
type memberBacklog struct {
	// snapshot reads the snapshot that is being sent, and counts the bytes for progress reports. It is
	// nil once the InstallSnapshot request has returned.
	snapshot *snapshotTransfer

	// matchIndex is the last index that the member has, or will have once it has restored the
	// snapshot. That entry is retained too, because Raft reads its term to send the next one.
	matchIndex uint64

	// appliedBytesLimit is the value of [backlogTracker.appliedBytes] above which the backlog is too
	// large to retain. The backlog's size is not counted directly:
	//
	//   - The limit starts at appliedBytes + the snapshot's size + backlogMarginBytes.
	//   - A new command enlarges the backlog, and adds its size to appliedBytes.
	//   - A command that the member accepts leaves the backlog, and adds its size to the limit.
	//
	// So appliedBytes exceeds the limit once the backlog has grown by more than the snapshot's size
	// plus the margin.
	appliedBytesLimit int64
}

// InstallSnapshot implements [raft.Transport] for the wrapper through which Raft sends its requests to
// other members. It starts a backlog for the member and sends the snapshot. If the member does not
// install the snapshot, the backlog is dropped again.
func (t *trackingTransport) InstallSnapshot(id raft.ServerID, target raft.ServerAddress,
	request *raft.InstallSnapshotRequest, response *raft.InstallSnapshotResponse, data io.Reader) error {
	b := &t.backlogs
	transfer := &snapshotTransfer{content: data, size: request.Size}
	backlog := &memberBacklog{
		snapshot:          transfer,
		matchIndex:        request.LastLogIndex,
		appliedBytesLimit: b.appliedBytes() + request.Size + backlogMarginBytes,
	}
	b.mu.Lock()
	b.byMember[id] = backlog
	b.mu.Unlock()

	err := t.raftTransport.InstallSnapshot(id, target, request, response, transfer)

	b.mu.Lock()
	defer b.mu.Unlock()
	backlog.snapshot = nil
	// If this node has been re-elected meanwhile, the map may hold the backlog of a newer transfer.
	if (err != nil || !response.Success) && b.byMember[id] == backlog {
		delete(b.byMember, id)
	}
	return err
}

// recordAccepted records that a member has accepted request. It removes the request's entries from
// the member's backlog, if there is one, and drops the backlog once the member has caught up.
func (b *backlogTracker) recordAccepted(id raft.ServerID, request *raft.AppendEntriesRequest) {
	b.mu.Lock()
	defer b.mu.Unlock()
	backlog := b.byMember[id]
	if backlog == nil {
		return
	}
	for _, entry := range request.Entries {
		if entry.Index > backlog.matchIndex {
			backlog.matchIndex = entry.Index
			backlog.appliedBytesLimit += int64(len(entry.Data))
		}
	}
	if backlog.matchIndex >= request.LeaderCommitIndex {
		delete(b.byMember, id)
	}
}

// outgoingSnapshot returns the snapshot that is being sent to a member, or nil if there is none.
// A transfer does not count until its first byte has been read, since until then the leader may
// still be trying to connect.
func (b *backlogTracker) outgoingSnapshot(id string) *snapshotTransfer {
	b.mu.Lock()
	defer b.mu.Unlock()
	backlog := b.byMember[raft.ServerID(id)]
	if backlog == nil || backlog.snapshot == nil || backlog.snapshot.bytesRead.Load() == 0 {
		return nil
	}
	return backlog.snapshot
}

// pruneBacklogs is called before the log is compacted. It drops the backlogs that would let the log
// grow without bound or fill the disk. It returns the first index that the remaining backlogs need,
// or [math.MaxUint64] if none remain.
func (l *Raft) pruneBacklogs() uint64 {
	// Retained entries must not use up the space for the next snapshot. hasAmpleSpace therefore
	// requires enough free space for a snapshot twice the size of the newest one, plus a reserve.
	hasSpace := l.stores.snapshots.hasAmpleSpace(l.stores.snapshots.diskSpace())
	b := &l.tracker.backlogs
	b.mu.Lock()
	defer b.mu.Unlock()

	firstNeeded := uint64(math.MaxUint64)
	for id, backlog := range b.byMember {
		lastAcknowledged := l.tracker.lastContact(id) // when the member last accepted this node as leader
		var reason string
		switch {
		case time.Since(lastAcknowledged) > backlogIdleTimeout:
			reason = "the member does not respond, or this node is no longer the leader"
		case b.appliedBytes() > backlog.appliedBytesLimit:
			reason = "the cluster is changing faster than the member can catch up"
		case !hasSpace:
			reason = "this node is low on disk space"
		default:
			firstNeeded = min(firstNeeded, backlog.matchIndex)
			continue
		}
		l.config.Logger.Warn("no longer retaining Raft log entries for a lagging member; it may need another snapshot"+
			", which the leader sends automatically",
			"member", id, "reason", reason)
		delete(b.byMember, id)
	}
	return firstNeeded
}
