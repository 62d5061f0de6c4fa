package replog

import (
	"io"
	"math"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// backlogMarginBytes is added to the size of a snapshot to give the number of bytes of commands by which
	// its receiver may fall further behind. Beyond that, a new snapshot is less to send than the entries.
	backlogMarginBytes = 64 << 20
	// backlogIdleTimeout is how long entries are kept for a member that answers no heartbeat.
	backlogIdleTimeout = 5 * time.Minute
)

// backlogTracker are the entries that a leader keeps for members that catch up from a snapshot. Raft would
// compact them away during a long transfer, and then have to send the next snapshot, without end.
type backlogTracker struct {
	appliedBytes func() int64 // of all commands that this node has applied

	mu       sync.Mutex
	byMember map[raft.ServerID]*memberBacklog
}

// memberBacklog is what one member still needs.
type memberBacklog struct {
	snapshot          *snapshotTransfer // nil once the member has restored it
	matchIndex        uint64            // the member's last entry, whose term Raft reads to send the next one
	appliedBytesLimit int64             // the value of appliedBytes beyond which the member is too far behind
}

// InstallSnapshot implements raft.Transport. It begins the member's backlog.
func (t *trackingTransport) InstallSnapshot(id raft.ServerID, target raft.ServerAddress, request *raft.InstallSnapshotRequest,
	response *raft.InstallSnapshotResponse, data io.Reader) error {
	b, content := &t.backlogs, &snapshotTransfer{content: data, size: request.Size}
	own := &memberBacklog{snapshot: content, matchIndex: request.LastLogIndex, appliedBytesLimit: b.appliedBytes() + request.Size + backlogMarginBytes}
	b.mu.Lock()
	b.byMember[id] = own
	b.mu.Unlock()

	err := t.raftTransport.InstallSnapshot(id, target, request, response, content)

	b.mu.Lock()
	defer b.mu.Unlock()
	own.snapshot = nil
	if (err != nil || !response.Success) && b.byMember[id] == own { // a later term may have begun another transfer
		delete(b.byMember, id)
	}
	return err
}

// recordAccepted shortens a member's backlog by the entries of a request, and ends it if the member has caught up.
func (b *backlogTracker) recordAccepted(id raft.ServerID, request *raft.AppendEntriesRequest) {
	b.mu.Lock()
	defer b.mu.Unlock()
	own := b.byMember[id]
	if own == nil {
		return
	}
	for _, entry := range request.Entries {
		if entry.Index > own.matchIndex {
			own.matchIndex = entry.Index
			own.appliedBytesLimit += int64(len(entry.Data))
		}
	}
	if own.matchIndex >= request.LeaderCommitIndex {
		delete(b.byMember, id)
	}
}

// outgoingSnapshot returns the snapshot that is being sent to a member, or nil.
func (b *backlogTracker) outgoingSnapshot(id string) *snapshotTransfer {
	b.mu.Lock()
	defer b.mu.Unlock()
	if own := b.byMember[raft.ServerID(id)]; own != nil && own.snapshot != nil && own.snapshot.bytesRead.Load() > 0 { // 0: not connected yet
		return own.snapshot
	}
	return nil
}

// pruneBacklogs returns the first entry that a compaction must leave for other members. It gives up the
// backlogs that would let the log grow without bound, or fill the disk.
func (l *Raft) pruneBacklogs() uint64 {
	hasRoom := l.stores.snapshots.hasAmpleSpace(l.stores.snapshots.diskSpace())
	b := &l.tracker.backlogs
	b.mu.Lock()
	defer b.mu.Unlock()
	first := uint64(math.MaxUint64)
	for id, own := range b.byMember {
		var reason string
		switch {
		case time.Since(l.tracker.lastContact(id)) > backlogIdleTimeout:
			reason = "it does not answer, or this node no longer leads"
		case b.appliedBytes() > own.appliedBytesLimit:
			reason = "the cluster makes changes faster than the member takes them"
		case !hasRoom:
			reason = "this node's disk has too little room"
		default:
			first = min(first, own.matchIndex)
			continue
		}
		l.config.Logger.Warn("entries are no longer kept for a member that catches up: it may need another snapshot", "member", id, "reason", reason)
		delete(b.byMember, id)
	}
	return first
}
