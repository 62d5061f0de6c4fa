package replog

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// A snapshotStore wraps a [raft.SnapshotStore], on disk or in memory, and changes its behaviour:
//
//   - List returns only the newest snapshot, however many the wrapped store lists. Raft falls back
//     to an older listed snapshot if it cannot restore the newest, and would then panic at any gap
//     between that snapshot and the log.
//   - Open attaches the snapshot's metadata to the reader. [fsmAdapter.Restore] needs the metadata,
//     but Raft passes it only the reader. During startup, Open also skips repeated checksum checks.
//   - Create refuses to fill the disk; see [snapshotSpaceGuard].
type snapshotStore struct {
	raft.SnapshotStore
	snapshotSpaceGuard
	files  *fileSnapshotStore           // the wrapped store; nil in memory
	newest atomic.Pointer[snapshotInfo] // nil until a snapshot has been opened or written

	// Raft's file store reads the whole snapshot to verify its checksum each time it is opened, and
	// startup opens the newest snapshot several times. These fields let Open skip the repeated checks.
	verifiedMeta      *raft.SnapshotMeta // the snapshot that openSnapshotStore verified, or nil
	verifiedPath      string             // the state file of that snapshot
	reuseVerification atomic.Bool        // true during OpenRaft, while the verification is still recent
}

// snapshotInfo summarises a snapshot.
type snapshotInfo struct {
	index uint64 // index of the last entry that the snapshot includes
	size  int64  // in bytes
}

// newestInfo describes the snapshot that was written last or, failing that, the one found at startup.
// It returns the zero value if there is none. Unlike List, it does not scan the directory, which
// would make Raft log a warning about any snapshot that is still being written.
func (s *snapshotStore) newestInfo() snapshotInfo {
	if newest := s.newest.Load(); newest != nil {
		return *newest
	}
	return snapshotInfo{}
}

// List implements [raft.SnapshotStore]. It returns at most one snapshot, the newest.
func (s *snapshotStore) List() ([]*raft.SnapshotMeta, error) {
	list, err := s.SnapshotStore.List() // sorted from newest to oldest
	if len(list) > 1 {
		list = list[:1]
	}
	return list, err
}

// Open implements [raft.SnapshotStore]. The reader that it returns is a [snapshotReader].
func (s *snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	if s.reuseVerification.Load() && s.verifiedMeta != nil && s.verifiedMeta.ID == id {
		// Open the verified file directly. If that fails, fall back to the wrapped store.
		if file, err := os.Open(s.verifiedPath); err == nil {
			return s.verifiedMeta, &snapshotReader{file, *s.verifiedMeta}, nil
		}
	}
	meta, content, err := s.SnapshotStore.Open(id)
	if err != nil {
		return nil, nil, err
	}
	// If no snapshot has been opened or written yet, this is the one that was found at startup.
	s.newest.CompareAndSwap(nil, &snapshotInfo{index: meta.Index, size: meta.Size})
	return meta, &snapshotReader{content, *meta}, nil
}

// A snapshotReader reads the content of a snapshot, and carries the snapshot's metadata.
type snapshotReader struct {
	io.ReadCloser
	meta raft.SnapshotMeta
}

// snapshotMetaFromReader returns the metadata of a snapshot that was opened by [snapshotStore.Open].
// It unwraps the readers that Raft adds in order to report progress.
func snapshotMetaFromReader(r io.ReadCloser) (raft.SnapshotMeta, error) {
	for {
		if snapshot, ok := r.(*snapshotReader); ok {
			return snapshot.meta, nil
		}
		wrapper, ok := r.(raft.ReadCloserWrapper)
		if !ok {
			return raft.SnapshotMeta{}, errors.New("node: restore: internal error: the snapshot is not from this store")
		}
		r = wrapper.WrappedReadCloser()
	}
}

// openSnapshotStore opens the snapshots in dir/snapshots. Unless readOnly is set, it deletes any
// snapshot whose writing was interrupted.
//
// It returns a [DamagedLogError] if a snapshot has invalid metadata, or if the newest snapshot fails
// its checksum. Raft would skip a snapshot whose metadata it cannot read, and start from a state
// that is too old.
func openSnapshotStore(dir string, logger hclog.Logger, readOnly bool) (*snapshotStore, error) {
	snapshotsDir := filepath.Join(dir, "snapshots")
	metas, err := cleanAndValidateSnapshots(snapshotsDir, readOnly)
	if err != nil {
		return nil, err
	}

	const retainedSnapshots = 1 // older ones are never used
	fileStore, err := raft.NewFileSnapshotStoreWithLogger(dir, retainedSnapshots, logger)
	if err != nil {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	files := &fileSnapshotStore{FileSnapshotStore: fileStore, dir: snapshotsDir, failed: make(chan struct{}, 1)}
	store := &snapshotStore{SnapshotStore: files, files: files}
	store.statDisk = func() *api.Disk { return datadir.DiskUsage(dir) }

	list, err := fileStore.List()
	if err != nil {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	if len(list) == 0 {
		return store, nil
	}

	newest := list[0]
	files.newest.Store(metas[newest.ID])
	newestDir := filepath.Join(snapshotsDir, newest.ID)
	_, content, err := store.Open(newest.ID) // opening a snapshot verifies its checksum
	if err != nil {
		return nil, &DamagedLogError{Path: newestDir, Cause: err}
	}
	store.verifiedMeta = newest
	store.verifiedPath = filepath.Join(newestDir, "state.bin")
	return store, content.Close()
}

// cleanAndValidateSnapshots returns the validated metadata of each complete snapshot in snapshotsDir, which
// need not exist, by ID. It deletes incomplete snapshots, unless readOnly is set.
func cleanAndValidateSnapshots(snapshotsDir string, readOnly bool) (map[string]*fileSnapshotMeta, error) {
	entries, err := os.ReadDir(snapshotsDir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	metas := map[string]*fileSnapshotMeta{}
	for _, entry := range entries {
		path := filepath.Join(snapshotsDir, entry.Name())
		isIncomplete := strings.HasSuffix(entry.Name(), tmpSnapshotSuffix)
		switch {
		case isIncomplete && !readOnly:
			if err := os.RemoveAll(path); err != nil {
				return nil, fmt.Errorf("node: open snapshots: %w", err)
			}
		case !isIncomplete && entry.IsDir():
			content, err := os.ReadFile(filepath.Join(path, "meta.json"))
			if err == nil {
				metas[entry.Name()], err = parseSnapshotMeta(content, entry.Name())
			}
			if err != nil {
				return nil, &DamagedLogError{Path: path, Cause: err}
			}
		}
	}
	return metas, nil
}

// write stores a snapshot of state without involving Raft. It ignores the ID and the size in meta.
func (s *snapshotStore) write(meta *raft.SnapshotMeta, state io.WriterTo) error {
	// Create takes a transport, which a store may use to encode the members' addresses. Nothing is sent,
	// so a dummy will do.
	_, transport := raft.NewInmemTransport("")
	sink, err := s.Create(
		raft.SnapshotVersionMax, meta.Index, meta.Term, meta.Configuration, meta.ConfigurationIndex, transport)
	if err != nil {
		return err
	}
	if err := (fsmSnapshot{content: state}).Persist(sink); err != nil {
		cancelErr := sink.Cancel()
		return errors.Join(err, cancelErr)
	}
	return sink.Close()
}
