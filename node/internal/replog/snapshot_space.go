package replog

import (
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file prevents snapshots from filling the disk. All members have the same state and snapshot
// it at about the same time, so all their disks could otherwise fill up at once. A snapshot must
// therefore leave a reserve of free space for the node's other files, as defined by
// [datadir.CheckSpace]. The space is checked before the snapshot is written, and again periodically
// during the write.
//
// There are two kinds of snapshot, whose failures have different consequences. If a member cannot
// write a snapshot of its own state, it continues to work, and its log grows. If it cannot write an
// incoming snapshot, which the leader sends to a member that is far behind, it cannot catch up.

// A snapshotSpaceGuard is the part of a [snapshotStore] that measures disk space and records failed
// snapshots.
type snapshotSpaceGuard struct {
	statDisk           func() *api.Disk                            // measures the disk; if nil, space is unlimited
	lastInstallRequest atomic.Pointer[raft.InstallSnapshotRequest] // the most recent one received, or nil
	failure            atomic.Pointer[snapshotFailure]             // set when a snapshot fails; cleared by a success
	writeFailed        *wait.Signal                                // if not nil, fires when a snapshot fails
}

// A snapshotFailure describes a failure to write a snapshot.
type snapshotFailure struct {
	err           error
	incomingIndex uint64 // the last index of an incoming snapshot, or notIncoming
}

// notIncoming is the incomingIndex of a snapshot of this member's own state. Log indexes start at 1.
const notIncoming = 0

// recordIncoming saves rpc's request if it is an InstallSnapshot request. The request contains the
// size of the snapshot, which Raft does not pass to [snapshotStore.Create].
func (g *snapshotSpaceGuard) recordIncoming(rpc raft.RPC) {
	if request, ok := rpc.Command.(*raft.InstallSnapshotRequest); ok {
		g.lastInstallRequest.Store(request)
	}
}

// storeFailure records that a snapshot could not be written, and fires g.writeFailed. incomingIndex is
// the last index of an incoming snapshot, or notIncoming.
func (g *snapshotSpaceGuard) storeFailure(err error, incomingIndex uint64) {
	g.failure.Store(&snapshotFailure{err: err, incomingIndex: incomingIndex})
	if g.writeFailed != nil {
		g.writeFailed.Broadcast()
	}
}

// diskSpace returns the size and free space of the snapshots' disk. It returns nil if they are
// unknown, in which case every space check passes.
func (g *snapshotSpaceGuard) diskSpace() *api.Disk {
	if g.statDisk == nil {
		return nil
	}
	return g.statDisk()
}

// Create implements [raft.SnapshotStore]. It fails if there is not enough space for an incoming
// snapshot. The size of this member's own snapshot is not known yet. [fsmSnapshot.Persist] checks it
// later, by calling [spaceCheckedSink.checkSpaceFor] before it writes the state.
func (s *snapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink := &spaceCheckedSink{store: s, index: index, description: "a snapshot of the state"}

	// Raft does not specify which kind of snapshot this is, so compare it with the leader's last request.
	request := s.lastInstallRequest.Load()
	if request != nil && request.LastLogIndex == index && request.LastLogTerm == term {
		sink.description = "the snapshot that the leader sends"
		sink.incomingIndex = index
		sink.totalSize = request.Size
		if err := datadir.CheckSpace(s.diskSpace(), sink.description, sink.totalSize); err != nil {
			return nil, sink.recordFailure(err)
		}
	}

	var err error
	sink.SnapshotSink, err = s.SnapshotStore.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, sink.recordFailure(err)
	}
	return sink, nil
}

// hasAmpleSpace reports whether disk has space for a snapshot twice the size of the newest one, in
// addition to the largest reserve that [datadir.CheckSpace] can require.
func (s *snapshotStore) hasAmpleSpace(disk *api.Disk) bool {
	if disk == nil {
		return true // the space is unknown, so every check passes
	}
	size := s.newestInfo().size // 0 if there is no snapshot to estimate from
	return size > 0 && disk.Free >= 2*size+datadir.MaxReserve
}

// bytesPerSpaceCheck is how much of a snapshot is written between two checks of the free space.
const bytesPerSpaceCheck = 1 << 20

// A spaceCheckedSink is a [raft.SnapshotSink] that fails instead of using up the disk's reserve. It
// records a failed write or a successful Close in the store, but not a cancellation.
type spaceCheckedSink struct {
	raft.SnapshotSink
	store              *snapshotStore
	index              uint64 // index of the last entry that the snapshot includes
	description        string // names the snapshot in error messages
	incomingIndex      uint64 // equal to index for an incoming snapshot; otherwise notIncoming
	totalSize          int64  // expected size of the whole snapshot in bytes; 0 if unknown
	written            int64  // number of bytes written so far
	writtenAtLastCheck int64  // value of written when Write last checked the free space
}

// checkSpaceFor returns an error if there is not enough disk space for content. Measuring content
// requires encoding all of it, so the check is skipped if space is ample.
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

// A countingWriter counts the bytes that are written to it, and discards them.
type countingWriter int64

func (c *countingWriter) Write(p []byte) (int, error) {
	*c += countingWriter(len(p))
	return len(p), nil
}

// Write appends p to the snapshot. It rechecks the free space periodically, because the snapshot may
// be larger than expected, and other files may grow in the meantime.
func (s *spaceCheckedSink) Write(p []byte) (int, error) {
	if s.written-s.writtenAtLastCheck >= bytesPerSpaceCheck {
		s.writtenAtLastCheck = s.written
		if err := s.recheckSpace(int64(len(p))); err != nil {
			return 0, s.recordFailure(err)
		}
	}

	n, err := s.SnapshotSink.Write(p)
	s.written += int64(n)
	if err != nil {
		return n, s.recordFailure(err)
	}
	return n, nil
}

// recheckSpace returns an error if the disk no longer has space for the snapshot, to which another n
// bytes are about to be written.
func (s *spaceCheckedSink) recheckSpace(n int64) error {
	disk := s.store.diskSpace()
	if disk == nil {
		return nil
	}
	// CheckSpace takes the size of the whole snapshot, so count the part that is already written as
	// free space.
	withoutSnapshot := &api.Disk{Size: disk.Size, Free: disk.Free + s.written}
	return datadir.CheckSpace(withoutSnapshot, s.description, max(s.totalSize, s.written+n))
}

// recordFailure converts err to an error that names the snapshot, records that error in the store,
// and returns it. If the disk is full and its size is known, the error states how much space was
// available and how much is needed.
func (s *spaceCheckedSink) recordFailure(err error) error {
	if disk := s.store.diskSpace(); datadir.IsDiskFull(err) && disk != nil {
		available := s.written // the snapshot used this much before the disk filled up
		knownSize := max(s.totalSize, s.written)
		err = datadir.DiskFullError(err, disk, s.description, available, knownSize)
	}
	err = datadir.WrapWriteError(s.description, err)
	s.store.storeFailure(err, s.incomingIndex)
	return err
}

// Close completes the snapshot, and records the outcome in the store.
func (s *spaceCheckedSink) Close() error {
	if err := s.SnapshotSink.Close(); err != nil {
		return s.recordFailure(err)
	}
	s.store.newest.Store(&snapshotInfo{index: s.index, size: s.written})
	s.store.failure.Store(nil)
	return nil
}

// incomingSnapshotFailure returns the recorded failure, with its error wrapped in [ErrDisk], if it
// concerns an incoming snapshot that this member still needs in order to catch up. Otherwise it
// returns nil.
func (l *Raft) incomingSnapshotFailure() *snapshotFailure {
	failure := l.stores.snapshots.failure.Load()
	if failure == nil || failure.incomingIndex == notIncoming {
		return nil
	}
	if l.raft.LastIndex() >= failure.incomingIndex {
		return nil // the log has caught up, so the snapshot is no longer needed
	}
	wrapped := *failure
	wrapped.err = fmt.Errorf("%w: %w", ErrDisk, failure.err)
	return &wrapped
}

// SnapshotWriteErr implements [Log]. It covers only snapshots of this member's own state.
// [Raft.DiskErr] reports the failure of an incoming snapshot.
func (l *Raft) SnapshotWriteErr() error {
	if failure := l.stores.snapshots.failure.Load(); failure != nil && failure.incomingIndex == notIncoming {
		return failure.err
	}
	return nil
}

// TakeSnapshot makes Raft take a snapshot now, and waits until it has been written.
func (l *Raft) TakeSnapshot() error {
	err := l.raft.Snapshot().Error()
	if errors.Is(err, raft.ErrNothingNewToSnapshot) && l.AppliedIndex() > newestSnapshotEnd(l.raft).Index {
		return errReplayUnconfirmed
	}
	return err
}
