package replog

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc64"
	"os"
	"path/filepath"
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
// snapshot that has filled the disk continues to occupy the space.
//
// The format is Raft's. Each snapshot is a directory named TERM-INDEX-TIMESTAMP, which contains the
// state in state.bin and the metadata in meta.json.
type fileSnapshotStore struct {
	*raft.FileSnapshotStore
	dir string // the parent of the snapshots' directories
}

// fileSnapshotMeta is the content of meta.json. It mirrors an unexported type in package raft.
type fileSnapshotMeta struct {
	raft.SnapshotMeta
	CRC []byte // CRC-64 (ECMA) of state.bin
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
	timestamp, err := f.nextTimestamp(index, term)
	if err != nil {
		return nil, err
	}
	id := fmt.Sprintf("%d-%d-%d", term, index, timestamp)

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
func (f *fileSnapshotStore) nextTimestamp(index, term uint64) (int64, error) {
	timestamp := time.Now().UnixMilli()
	list, err := f.List()
	if err != nil {
		return 0, fmt.Errorf("node: write a snapshot: %w", err)
	}
	// This format matches only an ID with the same term and index, and extracts its timestamp.
	idFormat := fmt.Sprintf("%d-%d-%%d", term, index)
	for _, snapshot := range list {
		var existing int64
		if _, err := fmt.Sscanf(snapshot.ID, idFormat, &existing); err == nil {
			timestamp = max(timestamp, existing+1)
		}
	}
	return timestamp, nil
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
	if err := s.commit(); err != nil {
		cancelErr := s.Cancel()
		return errors.Join(fmt.Errorf("node: write a snapshot: %w", err), cancelErr)
	}
	s.closed = true
	return s.store.ReapSnapshots()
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
