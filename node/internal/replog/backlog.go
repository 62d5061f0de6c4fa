package replog

import (
	"io"
	"math"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// backlogMargin is added to the size of a snapshot to give the number of bytes of commands by which
	// its receiver may fall further behind. Beyond that, a new snapshot is less to send than the entries.
	backlogMargin = 64 << 20
	// backlogSilence is how long entries are kept for a member that answers no heartbeat.
	backlogSilence = 5 * time.Minute
)

// backlogs are the entries that a leader keeps for members that catch up from a snapshot. Raft would
// compact them away during a long transfer, and then have to send the next snapshot, without end.
type backlogs struct {
	appliedBytes func() int64 // of all commands that this node has applied

	mu sync.Mutex
	of map[raft.ServerID]*backlog
}

// backlog is what one member still needs.
type backlog struct {
	snapshot *countedSnapshot // nil once the member has restored it
	from     uint64           // the member's last entry, whose term Raft reads to send the next one
	limit    int64            // the value of appliedBytes beyond which the member is too far behind
}

// InstallSnapshot implements raft.Transport. It begins the member's backlog.
func (t *ackedTransport) InstallSnapshot(id raft.ServerID, target raft.ServerAddress, request *raft.InstallSnapshotRequest,
	response *raft.InstallSnapshotResponse, data io.Reader) error {
	b, content := &t.backlogs, &countedSnapshot{content: data, size: request.Size}
	own := &backlog{snapshot: content, from: request.LastLogIndex, limit: b.appliedBytes() + request.Size + backlogMargin}
	b.mu.Lock()
	b.of[id] = own
	b.mu.Unlock()

	err := t.raftTransport.InstallSnapshot(id, target, request, response, content)

	b.mu.Lock()
	defer b.mu.Unlock()
	own.snapshot = nil
	if (err != nil || !response.Success) && b.of[id] == own { // a later term may have begun another transfer
		delete(b.of, id)
	}
	return err
}

// accepted shortens a member's backlog by the entries of a request, and ends it if the member has caught up.
func (b *backlogs) accepted(id raft.ServerID, request *raft.AppendEntriesRequest) {
	b.mu.Lock()
	defer b.mu.Unlock()
	own := b.of[id]
	if own == nil {
		return
	}
	for _, entry := range request.Entries {
		if entry.Index > own.from {
			own.from = entry.Index
			own.limit += int64(len(entry.Data))
		}
	}
	if own.from >= request.LeaderCommitIndex {
		delete(b.of, id)
	}
}

// snapshotTo returns the snapshot that is being sent to a member, or nil.
func (b *backlogs) snapshotTo(id string) *countedSnapshot {
	b.mu.Lock()
	defer b.mu.Unlock()
	if own := b.of[raft.ServerID(id)]; own != nil && own.snapshot != nil && own.snapshot.done.Load() > 0 { // 0: not connected yet
		return own.snapshot
	}
	return nil
}

// firstNeeded returns the first entry that a compaction must leave for other members. It gives up the
// backlogs that would let the log grow without bound, or fill the disk.
func (l *Raft) firstNeeded() uint64 {
	hasRoom := l.stores.snapshots.plenty(l.stores.snapshots.free())
	b := &l.acks.backlogs
	b.mu.Lock()
	defer b.mu.Unlock()
	first := uint64(math.MaxUint64)
	for id, own := range b.of {
		var reason string
		switch {
		case time.Since(l.acks.lastContact(id)) > backlogSilence:
			reason = "it does not answer, or this node no longer leads"
		case b.appliedBytes() > own.limit:
			reason = "the cluster makes changes faster than the member takes them"
		case !hasRoom:
			reason = "this node's disk has too little room"
		default:
			first = min(first, own.from)
			continue
		}
		l.config.Logger.Warn("entries are no longer kept for a member that catches up: it may need another snapshot", "member", id, "reason", reason)
		delete(b.of, id)
	}
	return first
}
