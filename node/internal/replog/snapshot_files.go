package replog

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc64"
	"io"
	"os"
	"path/filepath"
	"reflect"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// tmpSnapshotSuffix is appended to the name of a snapshot's directory until the snapshot is complete.
// Raft ignores directories with this suffix.
const tmpSnapshotSuffix = ".tmp"

// snapshotFileBufferSize is the size of the buffer through which a snapshot's state is written.
const snapshotFileBufferSize = 64 << 10

// A fileSnapshotStore is a [raft.FileSnapshotStore] with its own implementation of Create. After a
// failed write, Raft's implementation can leave the file open and its directory in place, so that a
// snapshot that has filled the disk continues to occupy the space. It also trusts meta.json only at the start.
//
// The format is Raft's. Each snapshot is a directory named TERM-INDEX-TIMESTAMP, which contains the
// state in state.bin and the metadata in meta.json.
type fileSnapshotStore struct {
	*raft.FileSnapshotStore
	dir    string                           // the parent of the snapshots' directories
	newest atomic.Pointer[fileSnapshotMeta] // as verified at the start, or written since; nil without a snapshot
	failed chan struct{}                    // see [Raft.SnapshotFailed]
	mu     sync.Mutex                       // held while a snapshot is completed and the others are deleted
}

// List implements [raft.SnapshotStore]. It does not read the disk, where the metadata may have been damaged since.
func (f *fileSnapshotStore) List() ([]*raft.SnapshotMeta, error) {
	if newest := f.newest.Load(); newest != nil {
		return []*raft.SnapshotMeta{&newest.SnapshotMeta}, nil
	}
	return nil, nil
}

// Open implements [raft.SnapshotStore]. It fails unless id is the newest snapshot, and both of its files are intact.
func (f *fileSnapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, content, err := f.FileSnapshotStore.Open(id)
	if err == nil && !reflect.DeepEqual(*meta, f.newest.Load().SnapshotMeta) {
		content.Close()
		err = errors.New("meta.json does not describe the newest snapshot")
	}
	if err != nil {
		f.signalFailure()
		return nil, nil, err
	}
	return meta, content, nil
}

func (f *fileSnapshotStore) signalFailure() {
	select {
	case f.failed <- struct{}{}:
	default:
	}
}

// verify checks the newest snapshot's metadata and the size of its state, and with readState also the state's checksum.
func (f *fileSnapshotStore) verify(ctx context.Context, readState bool) error {
	newest := f.newest.Load()
	if newest == nil {
		return nil
	}
	dir := filepath.Join(f.dir, newest.ID)
	if err := newest.verifyFiles(ctx, dir, readState); err != nil && f.newest.Load() == newest {
		return fmt.Errorf("the snapshot %s is damaged: %w", dir, err)
	}
	return nil // any error is due to the deletion of a snapshot that has just been replaced
}

// Create implements [raft.SnapshotStore].
func (f *fileSnapshotStore) Create(
	version raft.SnapshotVersion, index, term uint64,
	configuration raft.Configuration, configurationIndex uint64, _ raft.Transport,
) (raft.SnapshotSink, error) {
	if version != raft.SnapshotVersionMax {
		return nil, fmt.Errorf("node: internal error: cannot write a snapshot of version %d: "+
			"only version %d is supported",
			version, raft.SnapshotVersionMax)
	}
	id := fmt.Sprintf("%d-%d-%d", term, index, f.nextTimestamp(index, term))

	sink := &fileSnapshotSink{
		store: f,
		dir:   filepath.Join(f.dir, id+tmpSnapshotSuffix),
		crc:   crc64.New(crc64.MakeTable(crc64.ECMA)),
	}
	sink.meta.SnapshotMeta = raft.SnapshotMeta{
		Version:            version,
		ID:                 id,
		Index:              index,
		Term:               term,
		Configuration:      configuration,
		ConfigurationIndex: configurationIndex,
	}

	var err error
	sink.file, err = createStateFile(sink.dir)
	if err != nil {
		removeErr := os.RemoveAll(sink.dir)
		return nil, errors.Join(fmt.Errorf("node: write a snapshot: %w", err), removeErr)
	}
	sink.buffered = bufio.NewWriterSize(sink.file, snapshotFileBufferSize)
	return sink, nil
}

// createStateFile creates a snapshot's directory and a new state.bin in it, which it opens for writing.
func createStateFile(dir string) (*os.File, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	return os.OpenFile(filepath.Join(dir, "state.bin"), os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600)
}

// nextTimestamp returns the timestamp for the ID of a new snapshot, in Unix milliseconds.
//
// If two snapshots have the same term and index, Raft retains the one with the later timestamp and
// deletes the other. The new snapshot must win even if the clock has been set back, so the result is
// later than the timestamp of such an existing snapshot.
func (f *fileSnapshotStore) nextTimestamp(index, term uint64) int64 {
	var existing int64
	if newest := f.newest.Load(); newest != nil {
		// This format matches only an ID with the same term and index, and extracts its timestamp.
		_, _ = fmt.Sscanf(newest.ID, fmt.Sprintf("%d-%d-%%d", term, index), &existing)
	}
	return max(time.Now().UnixMilli(), existing+1)
}

// A fileSnapshotSink is a [raft.SnapshotSink] that writes one snapshot of a [fileSnapshotStore]. The
// caller must call Close or Cancel. After either of them, further calls to both do nothing.
type fileSnapshotSink struct {
	store    *fileSnapshotStore
	dir      string        // the current path of the snapshot's directory, which commit renames
	file     *os.File      // state.bin
	buffered *bufio.Writer // writes to file
	crc      hash.Hash64   // checksum of the bytes written so far
	meta     fileSnapshotMeta
	closed   bool // whether the snapshot has been completed or cancelled
}

// ID implements [raft.SnapshotSink].
func (s *fileSnapshotSink) ID() string { return s.meta.ID }

// Write appends p to the snapshot's state.
func (s *fileSnapshotSink) Write(p []byte) (int, error) {
	n, err := s.buffered.Write(p)
	s.crc.Write(p[:n])
	s.meta.Size += int64(n)
	return n, err
}

// Close makes the snapshot durable and then deletes all snapshots but the newest, by term and index.
// If the snapshot cannot be completed, Close removes it.
func (s *fileSnapshotSink) Close() error {
	if s.closed {
		return nil
	}
	s.store.mu.Lock()
	defer s.store.mu.Unlock()
	if err := s.commit(); err != nil {
		cancelErr := s.Cancel()
		return errors.Join(fmt.Errorf("node: write a snapshot: %w", err), cancelErr)
	}
	s.closed = true
	previous := s.store.newest.Load()
	if previous == nil || !(LogEnd{s.meta.Term, s.meta.Index}).Before(LogEnd{previous.Term, previous.Index}) {
		s.store.newest.Store(&s.meta)
	}
	return s.store.deleteOldLocked()
}

// deleteOldLocked deletes all complete snapshots but the newest. Raft's ReapSnapshots relies on their metadata, so it
// could retain a damaged snapshot and delete its replacement.
func (f *fileSnapshotStore) deleteOldLocked() error {
	entries, err := os.ReadDir(f.dir)
	for _, entry := range entries {
		name := entry.Name()
		if entry.IsDir() && name != f.newest.Load().ID && filepath.Ext(name) != tmpSnapshotSuffix {
			removeErr := os.RemoveAll(filepath.Join(f.dir, name))
			err = errors.Join(err, removeErr)
		}
	}
	return err
}

// commit syncs and closes state.bin, writes meta.json, and renames the directory to its final name,
// which makes the snapshot visible to Raft.
func (s *fileSnapshotSink) commit() error {
	flushErr := s.buffered.Flush()
	syncErr := s.file.Sync()
	closeErr := s.file.Close()
	if err := errors.Join(flushErr, syncErr, closeErr); err != nil {
		return err
	}

	s.meta.CRC = s.crc.Sum(nil)
	metaJSON, err := json.Marshal(&s.meta)
	if err != nil {
		return err
	}
	metaJSON = withMetaChecksum(metaJSON[:len(metaJSON)-1])
	if err := secret.WriteFile(filepath.Join(s.dir, "meta.json"), metaJSON); err != nil {
		return err
	}

	finalDir := filepath.Join(s.store.dir, s.meta.ID)
	if err := os.Rename(s.dir, finalDir); err != nil {
		return err
	}
	s.dir = finalDir // so that Cancel removes the right directory if the sync fails
	return atomicfile.SyncDir(s.store.dir)
}

// Cancel removes the unfinished snapshot and frees its disk space.
func (s *fileSnapshotSink) Cancel() error {
	if s.closed {
		return nil
	}
	s.closed = true
	// A deleted file occupies space for as long as it is open.
	s.file.Close() // fails harmlessly if commit has already closed it
	if err := os.RemoveAll(s.dir); err != nil {
		return fmt.Errorf("node: remove an unfinished snapshot: %w", err)
	}
	return nil
}
