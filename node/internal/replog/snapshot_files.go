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

// unfinished is the end of the name of a snapshot's folder until the snapshot is complete.
const unfinished = ".tmp"

// snapshotFiles is Raft's store of snapshots on a disk, except for how it writes them: after a
// write that fails, Raft's own store keeps the open file and its folder, and so the space that they
// take.
type snapshotFiles struct {
	*raft.FileSnapshotStore
	folder string
}

// snapshotMeta is what meta.json holds, as Raft reads it.
type snapshotMeta struct {
	raft.SnapshotMeta
	CRC []byte
}

// Create implements raft.SnapshotStore.
func (f *snapshotFiles) Create(version raft.SnapshotVersion, index, term uint64, members raft.Configuration,
	membersIndex uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	if version != raft.SnapshotVersionMax {
		return nil, fmt.Errorf("node: write a snapshot of version %d: only %d is known", version, raft.SnapshotVersionMax)
	}
	at, err := f.stamp(index, term)
	if err != nil {
		return nil, err
	}
	id := fmt.Sprintf("%d-%d-%d", term, index, at)
	s := &snapshotSink{files: f, building: filepath.Join(f.folder, id+unfinished), sum: crc64.New(crc64.MakeTable(crc64.ECMA))}
	s.meta.SnapshotMeta = raft.SnapshotMeta{Version: version, ID: id, Index: index, Term: term, Configuration: members, ConfigurationIndex: membersIndex}
	err = os.MkdirAll(s.building, 0o700)
	if err == nil {
		s.file, err = os.OpenFile(filepath.Join(s.building, "state.bin"), os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("node: write a snapshot: %w", err), os.RemoveAll(s.building))
	}
	s.out = bufio.NewWriterSize(s.file, 64<<10)
	return s, nil
}

// stamp returns the time for the name of a new snapshot, in milliseconds. Of two snapshots that
// end with the same entry, Raft keeps the one with the later time. That must be the new one, even
// if the clock was set back.
func (f *snapshotFiles) stamp(index, term uint64) (int64, error) {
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

// snapshotSink is a snapshot that is being written. It ends with Close or Cancel.
type snapshotSink struct {
	files    *snapshotFiles
	building string // the snapshot's folder, which is renamed when it is complete
	file     *os.File
	out      *bufio.Writer
	sum      hash.Hash64
	meta     snapshotMeta
	ended    bool
}

// ID implements raft.SnapshotSink.
func (s *snapshotSink) ID() string { return s.meta.ID }

func (s *snapshotSink) Write(content []byte) (int, error) {
	n, err := s.out.Write(content)
	s.sum.Write(content[:n])
	s.meta.Size += int64(n)
	return n, err
}

// Close completes the snapshot, so that the next start finds it, or removes all of it.
func (s *snapshotSink) Close() error {
	if s.ended {
		return nil
	}
	if err := s.finish(); err != nil {
		return errors.Join(fmt.Errorf("node: write a snapshot: %w", err), s.Cancel())
	}
	s.ended = true
	return s.files.ReapSnapshots()
}

func (s *snapshotSink) finish() error {
	if err := errors.Join(s.out.Flush(), s.file.Sync(), s.file.Close()); err != nil {
		return err
	}
	s.meta.CRC = s.sum.Sum(nil)
	meta, err := json.Marshal(&s.meta)
	if err != nil {
		return err
	}
	if err := secret.WriteFile(filepath.Join(s.building, "meta.json"), meta); err != nil {
		return err
	}
	whole := filepath.Join(s.files.folder, s.meta.ID)
	if err := os.Rename(s.building, whole); err != nil {
		return err
	}
	s.building = whole
	return atomicfile.SyncFolder(s.files.folder)
}

// Cancel removes the snapshot and frees all space that it has taken.
func (s *snapshotSink) Cancel() error {
	if s.ended {
		return nil
	}
	s.ended = true
	s.file.Close() // fails if finish has already closed it
	if err := os.RemoveAll(s.building); err != nil {
		return fmt.Errorf("node: remove an unfinished snapshot: %w", err)
	}
	return nil
}
