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

// snapshotSpace keeps snapshots from filling the disk. All members have the same state and write
// its snapshot at about the same time, so that all disks could be full at once.
type snapshotSpace struct {
	disk    func() *api.Disk // the snapshots' disk; nil: there is always space
	coming  atomic.Pointer[raft.InstallSnapshotRequest]
	failure atomic.Pointer[snapshotFailure]
	begun   *wait.Signal // fires when a snapshot is not written
}

// snapshotFailure says why the last snapshot was not written.
type snapshotFailure struct {
	since time.Time
	err   error
	sent  uint64 // the snapshot's last entry if a leader sent it; 0 for a snapshot of this node's own
}

// expect notes the size of a snapshot that a leader sends, which Raft does not pass on to Create.
func (r *snapshotSpace) expect(rpc raft.RPC) {
	if request, ok := rpc.Command.(*raft.InstallSnapshotRequest); ok {
		r.coming.Store(request)
	}
}

// note remembers why a snapshot was not written; nil: it was written.
func (r *snapshotSpace) note(err error, sent uint64) error {
	if err == nil {
		r.failure.Store(nil)
		return nil
	}
	since := time.Now()
	if last := r.failure.Load(); last != nil && last.sent > 0 == (sent > 0) {
		since = last.since
	}
	r.failure.Store(&snapshotFailure{since, err, sent})
	if r.begun != nil {
		r.begun.Fire()
	}
	return err
}

func (r *snapshotSpace) free() *api.Disk {
	if r.disk == nil {
		return nil
	}
	return r.disk()
}

// Create implements raft.SnapshotStore. The size of a snapshot is known here only if a leader
// sends it; fits checks the others.
func (s *snapshotStore) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, transport raft.Transport) (raft.SnapshotSink, error) {
	sink := &spaceCheckedSink{store: s, index: index, what: "a snapshot of the state"}
	var err error
	if coming := s.coming.Load(); coming != nil && coming.LastLogIndex == index && coming.LastLogTerm == term {
		sink.what, sink.sent, sink.size = "the snapshot that the leader sends", index, coming.Size
		err = datadir.CheckSpace(s.free(), sink.what, sink.size)
	}
	if err == nil {
		sink.SnapshotSink, err = s.SnapshotStore.Create(version, index, term, members, membersIndex, transport)
	}
	if err != nil {
		return nil, sink.failed(err)
	}
	return sink, nil
}

// plenty reports whether there is space for a snapshot twice as large as the last one.
func (s *snapshotStore) plenty(disk *api.Disk) bool {
	size := s.last().size
	return disk == nil || size > 0 && disk.Free >= 2*size+datadir.MaxReserve
}

// checkEveryBytes is the number of bytes of a snapshot that are written between two checks of the disk.
const checkEveryBytes = 1 << 20

// spaceCheckedSink stops writing a snapshot before it takes the space that other files need.
type spaceCheckedSink struct {
	raft.SnapshotSink
	store   *snapshotStore
	index   uint64
	what    string
	sent    uint64
	size    int64 // of the whole snapshot; 0: not known
	written int64
	looked  int64 // the value of written at the last check of the disk
}

// fits refuses content for which there is no space. Counting its size is as much work as writing
// it, so that is done only if the space may not be enough.
func (s *spaceCheckedSink) fits(content io.WriterTo) error {
	disk := s.store.free()
	if s.store.plenty(disk) {
		return nil
	}
	var size counter
	if _, err := content.WriteTo(&size); err != nil {
		return err
	}
	s.size = int64(size)
	if err := datadir.CheckSpace(disk, s.what, s.size); err != nil {
		return s.failed(err)
	}
	return nil
}

// counter counts what is written to it.
type counter int64

func (c *counter) Write(content []byte) (int, error) {
	*c += counter(len(content))
	return len(content), nil
}

func (s *spaceCheckedSink) Write(content []byte) (int, error) {
	if s.written-s.looked >= checkEveryBytes {
		s.looked = s.written
		if disk := s.store.free(); disk != nil {
			before := &api.Disk{Size: disk.Size, Free: disk.Free + s.written}
			if err := datadir.CheckSpace(before, s.what, max(s.size, s.written+int64(len(content)))); err != nil {
				return 0, s.failed(err)
			}
		}
	}
	n, err := s.SnapshotSink.Write(content)
	s.written += int64(n)
	if err != nil {
		return n, s.failed(err)
	}
	return n, nil
}

// failed notes why the snapshot is not written. If a write found the disk full, the error says how
// much space there was and how much is needed.
func (s *spaceCheckedSink) failed(err error) error {
	if disk := s.store.free(); datadir.IsFull(err) && disk != nil {
		err = datadir.OutOfSpace(err, disk, s.what, s.written, max(s.size, s.written))
	}
	return s.store.note(datadir.NotWritten(s.what, err), s.sent)
}

func (s *spaceCheckedSink) Close() error {
	if err := s.SnapshotSink.Close(); err != nil {
		return s.failed(err)
	}
	s.store.newest.Store(&snapshotExtent{s.index, s.written})
	return s.store.note(nil, s.sent)
}

// missingSnapshot says why this member cannot write the snapshot that it needs to catch up, and
// since when, or nil.
func (l *Raft) missingSnapshot() *snapshotFailure {
	if t := l.stores.snapshots.failure.Load(); t != nil && l.raft.LastIndex() < t.sent {
		return &snapshotFailure{t.since, fmt.Errorf("%w: %w", ErrDisk, t.err), t.sent}
	}
	return nil
}

// SpaceErr implements Log. It reports only on snapshots of this member's own state.
func (l *Raft) SpaceErr() error {
	if t := l.stores.snapshots.failure.Load(); t != nil && t.sent == 0 {
		return t.err
	}
	return nil
}

// TakeSnapshot makes Raft write a snapshot now.
func (l *Raft) TakeSnapshot() error { return l.raft.Snapshot().Error() }
