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

// tmpSnapshotSuffix is the end of the name of a snapshot's folder until the snapshot is complete.
const tmpSnapshotSuffix = ".tmp"

// fileSnapshotStore is Raft's store of snapshots on a disk, except for how it writes them: after a
// write that fails, Raft's own store keeps the open file and its folder, and so the space that they
// take.
type fileSnapshotStore struct {
	*raft.FileSnapshotStore
	dir string
}

// fileSnapshotMeta is what meta.json holds, as Raft reads it.
type fileSnapshotMeta struct {
	raft.SnapshotMeta
	CRC []byte
}

// Create implements raft.SnapshotStore.
func (f *fileSnapshotStore) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	if version != raft.SnapshotVersionMax {
		return nil, fmt.Errorf("node: write a snapshot of version %d: only %d is known", version, raft.SnapshotVersionMax)
	}
	at, err := f.nextTimestamp(index, term)
	if err != nil {
		return nil, err
	}
	id := fmt.Sprintf("%d-%d-%d", term, index, at)
	s := &fileSnapshotSink{store: f, dir: filepath.Join(f.dir, id+tmpSnapshotSuffix), crc: crc64.New(crc64.MakeTable(crc64.ECMA))}
	s.meta.SnapshotMeta = raft.SnapshotMeta{Version: version, ID: id, Index: index, Term: term, Configuration: members, ConfigurationIndex: membersIndex}
	err = os.MkdirAll(s.dir, 0o700)
	if err == nil {
		s.file, err = os.OpenFile(filepath.Join(s.dir, "state.bin"), os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("node: write a snapshot: %w", err), os.RemoveAll(s.dir))
	}
	s.buffered = bufio.NewWriterSize(s.file, 64<<10)
	return s, nil
}

// nextTimestamp returns the time for the name of a new snapshot, in milliseconds. Of two snapshots that
// end with the same entry, Raft keeps the one with the later time. That must be the new one, even
// if the clock was set back.
func (f *fileSnapshotStore) nextTimestamp(index, term uint64) (int64, error) {
	at := time.Now().UnixMilli()
	list, err := f.List()
	if err != nil {
		return 0, fmt.Errorf("node: write a snapshot: %w", err)
	}
	for _, other := range list {
		var last int64
		if _, err := fmt.Sscanf(other.ID, fmt.Sprintf("%d-%d-%%d", term, index), &last); err == nil {
			at = max(at, last+1)
		}
	}
	return at, nil
}

// fileSnapshotSink is a snapshot that is being written. It ends with Close or Cancel.
type fileSnapshotSink struct {
	store    *fileSnapshotStore
	dir      string // the snapshot's folder, which is renamed when it is complete
	file     *os.File
	buffered *bufio.Writer
	crc      hash.Hash64
	meta     fileSnapshotMeta
	closed   bool
}

// ID implements raft.SnapshotSink.
func (s *fileSnapshotSink) ID() string { return s.meta.ID }

func (s *fileSnapshotSink) Write(content []byte) (int, error) {
	n, err := s.buffered.Write(content)
	s.crc.Write(content[:n])
	s.meta.Size += int64(n)
	return n, err
}

// Close completes the snapshot, so that the next start finds it, or removes all of it.
func (s *fileSnapshotSink) Close() error {
	if s.closed {
		return nil
	}
	if err := s.commit(); err != nil {
		return errors.Join(fmt.Errorf("node: write a snapshot: %w", err), s.Cancel())
	}
	s.closed = true
	return s.store.ReapSnapshots()
}

func (s *fileSnapshotSink) commit() error {
	if err := errors.Join(s.buffered.Flush(), s.file.Sync(), s.file.Close()); err != nil {
		return err
	}
	s.meta.CRC = s.crc.Sum(nil)
	meta, err := json.Marshal(&s.meta)
	if err != nil {
		return err
	}
	if err := secret.WriteFile(filepath.Join(s.dir, "meta.json"), meta); err != nil {
		return err
	}
	whole := filepath.Join(s.store.dir, s.meta.ID)
	if err := os.Rename(s.dir, whole); err != nil {
		return err
	}
	s.dir = whole
	return atomicfile.SyncFolder(s.store.dir)
}

// Cancel removes the snapshot and frees all space that it has taken.
func (s *fileSnapshotSink) Cancel() error {
	if s.closed {
		return nil
	}
	s.closed = true
	s.file.Close() // fails if finish has already closed it
	if err := os.RemoveAll(s.dir); err != nil {
		return fmt.Errorf("node: remove an unfinished snapshot: %w", err)
	}
	return nil
}
