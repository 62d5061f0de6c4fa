package replog

import (
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// snapshotSpaceGuard keeps snapshots from filling the disk. All members have the same state and write
// its snapshot at about the same time, so that all disks could be full at once.
type snapshotSpaceGuard struct {
	statDisk    func() *api.Disk // the snapshots' disk; nil: there is always space
	incoming    atomic.Pointer[raft.InstallSnapshotRequest]
	failure     atomic.Pointer[snapshotFailure]
	writeFailed *wait.Signal // fires when a snapshot is not written
}

// snapshotFailure says why the last snapshot was not written.
type snapshotFailure struct {
	since         time.Time
	err           error
	incomingIndex uint64 // the snapshot's last entry if a leader sent it; 0 for a snapshot of this node's own
}

// recordIncoming notes the size of a snapshot that a leader sends, which Raft does not pass on to Create.
func (r *snapshotSpaceGuard) recordIncoming(rpc raft.RPC) {
	if request, ok := rpc.Command.(*raft.InstallSnapshotRequest); ok {
		r.incoming.Store(request)
	}
}

// recordResult remembers why a snapshot was not written; nil: it was written.
func (r *snapshotSpaceGuard) recordResult(err error, sent uint64) error {
	if err == nil {
		r.failure.Store(nil)
		return nil
	}
	since := time.Now()
	if last := r.failure.Load(); last != nil && last.incomingIndex > 0 == (sent > 0) {
		since = last.since
	}
	r.failure.Store(&snapshotFailure{since, err, sent})
	if r.writeFailed != nil {
		r.writeFailed.Fire()
	}
	return err
}

func (r *snapshotSpaceGuard) diskSpace() *api.Disk {
	if r.statDisk == nil {
		return nil
	}
	return r.statDisk()
}

// Create implements raft.SnapshotStore. The size of a snapshot is known here only if a leader
// sends it; fits checks the others.
func (s *snapshotStore) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, transport raft.Transport) (raft.SnapshotSink, error) {
	sink := &spaceCheckedSink{store: s, index: index, description: "a snapshot of the state"}
	var err error
	if coming := s.incoming.Load(); coming != nil && coming.LastLogIndex == index && coming.LastLogTerm == term {
		sink.description, sink.incomingIndex, sink.totalSize = "the snapshot that the leader sends", index, coming.Size
		err = datadir.CheckSpace(s.diskSpace(), sink.description, sink.totalSize)
	}
	if err == nil {
		sink.SnapshotSink, err = s.SnapshotStore.Create(version, index, term, members, membersIndex, transport)
	}
	if err != nil {
		return nil, sink.recordFailure(err)
	}
	return sink, nil
}

// hasAmpleSpace reports whether there is space for a snapshot twice as large as the last one.
func (s *snapshotStore) hasAmpleSpace(disk *api.Disk) bool {
	size := s.newestInfo().size
	return disk == nil || size > 0 && disk.Free >= 2*size+datadir.MaxReserve
}

// bytesPerSpaceCheck is the number of bytes of a snapshot that are written between two checks of the disk.
const bytesPerSpaceCheck = 1 << 20

// spaceCheckedSink stops writing a snapshot before it takes the space that other files need.
type spaceCheckedSink struct {
	raft.SnapshotSink
	store              *snapshotStore
	index              uint64
	description        string
	incomingIndex      uint64
	totalSize          int64 // of the whole snapshot; 0: not known
	written            int64
	writtenAtLastCheck int64 // the value of written at the last check of the disk
}

// checkSpaceFor refuses content for which there is no space. Counting its size is as much work as writing
// it, so that is done only if the space may not be enough.
func (s *spaceCheckedSink) checkSpaceFor(content io.WriterTo) error {
	disk := s.store.diskSpace()
	if s.store.hasAmpleSpace(disk) {
		return nil
	}
	var size countingWriter
	if _, err := content.WriteTo(&size); err != nil {
		return err
	}
	s.totalSize = int64(size)
	if err := datadir.CheckSpace(disk, s.description, s.totalSize); err != nil {
		return s.recordFailure(err)
	}
	return nil
}

// countingWriter counts what is written to it.
type countingWriter int64

func (c *countingWriter) Write(content []byte) (int, error) {
	*c += countingWriter(len(content))
	return len(content), nil
}

func (s *spaceCheckedSink) Write(content []byte) (int, error) {
	if s.written-s.writtenAtLastCheck >= bytesPerSpaceCheck {
		s.writtenAtLastCheck = s.written
		if disk := s.store.diskSpace(); disk != nil {
			before := &api.Disk{Size: disk.Size, Free: disk.Free + s.written}
			if err := datadir.CheckSpace(before, s.description, max(s.totalSize, s.written+int64(len(content)))); err != nil {
				return 0, s.recordFailure(err)
			}
		}
	}
	n, err := s.SnapshotSink.Write(content)
	s.written += int64(n)
	if err != nil {
		return n, s.recordFailure(err)
	}
	return n, nil
}

// recordFailure notes why the snapshot is not written. If a write found the disk full, the error says how
// much space there was and how much is needed.
func (s *spaceCheckedSink) recordFailure(err error) error {
	if disk := s.store.diskSpace(); datadir.IsFull(err) && disk != nil {
		err = datadir.OutOfSpace(err, disk, s.description, s.written, max(s.totalSize, s.written))
	}
	return s.store.recordResult(datadir.NotWritten(s.description, err), s.incomingIndex)
}

func (s *spaceCheckedSink) Close() error {
	if err := s.SnapshotSink.Close(); err != nil {
		return s.recordFailure(err)
	}
	s.store.newest.Store(&snapshotInfo{s.index, s.written})
	return s.store.recordResult(nil, s.incomingIndex)
}

// incomingSnapshotFailure says why this member cannot write the snapshot that it needs to catch up, and
// since when, or nil.
func (l *Raft) incomingSnapshotFailure() *snapshotFailure {
	if t := l.stores.snapshots.failure.Load(); t != nil && l.raft.LastIndex() < t.incomingIndex {
		return &snapshotFailure{t.since, fmt.Errorf("%w: %w", ErrDisk, t.err), t.incomingIndex}
	}
	return nil
}

// SnapshotWriteErr implements Log. It reports only on snapshots of this member's own state.
func (l *Raft) SnapshotWriteErr() error {
	if t := l.stores.snapshots.failure.Load(); t != nil && t.incomingIndex == 0 {
		return t.err
	}
	return nil
}

// TakeSnapshot makes Raft write a snapshot now.
func (l *Raft) TakeSnapshot() error { return l.raft.Snapshot().Error() }
