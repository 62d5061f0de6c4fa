package replog

import (
	"encoding/json"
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

// snapshotStore shows Raft only the newest snapshot. With an older one to fall back on, Raft would
// silently start from it and stop at the gap between it and the log. It also tells fsmAdapter
// which index is restored, and begins no snapshot for which there is no space.
type snapshotStore struct {
	raft.SnapshotStore
	snapshotSpaceGuard
	newest atomic.Pointer[snapshotInfo]

	verifiedMeta *raft.SnapshotMeta // the snapshot whose checksum openSnapshotStore has compared, or nil
	verifiedPath string
	starting     atomic.Bool // that was just now, so Open need not read it all again
}

// snapshotInfo is the last entry of a snapshot, and its bytes.
type snapshotInfo struct {
	index uint64
	size  int64
}

// newestInfo describes the snapshot that was last written, or else found at the start; zero if there is none. Unlike List it does not read
// the folder, where Raft would warn of the snapshot that is being written.
func (s *snapshotStore) newestInfo() snapshotInfo {
	if newest := s.newest.Load(); newest != nil {
		return *newest
	}
	return snapshotInfo{}
}

func (s *snapshotStore) List() ([]*raft.SnapshotMeta, error) {
	list, err := s.SnapshotStore.List()
	if len(list) > 1 {
		list = list[:1]
	}
	return list, err
}

func (s *snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	if s.starting.Load() && s.verifiedMeta != nil && s.verifiedMeta.ID == id {
		if file, err := os.Open(s.verifiedPath); err == nil {
			return s.verifiedMeta, &snapshotReader{file, *s.verifiedMeta}, nil
		}
	}
	meta, content, err := s.SnapshotStore.Open(id)
	if err != nil {
		return nil, nil, err
	}
	s.newest.CompareAndSwap(nil, &snapshotInfo{meta.Index, meta.Size})
	return meta, &snapshotReader{content, *meta}, nil
}

// snapshotReader is the content of a snapshot, together with its place in the log.
type snapshotReader struct {
	io.ReadCloser
	meta raft.SnapshotMeta
}

// snapshotMetaFromReader finds the description of a snapshot, which Raft wraps in readers that count.
func snapshotMetaFromReader(content io.ReadCloser) (raft.SnapshotMeta, error) {
	for {
		if open, ok := content.(*snapshotReader); ok {
			return open.meta, nil
		}
		wrapper, ok := content.(raft.ReadCloserWrapper)
		if !ok {
			return raft.SnapshotMeta{}, errors.New("node: restore: a snapshot that is not from this store")
		}
		content = wrapper.WrappedReadCloser()
	}
}

// openSnapshotStore opens dir/snapshots after a check of what is there: Raft skips a snapshot that it
// cannot read, and so would start from a state that is too old.
func openSnapshotStore(dir string, logger hclog.Logger, readOnly bool) (*snapshotStore, error) {
	folder := filepath.Join(dir, "snapshots")
	entries, err := os.ReadDir(folder)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	for _, entry := range entries {
		path := filepath.Join(folder, entry.Name())
		if strings.HasSuffix(entry.Name(), tmpSnapshotSuffix) { // writing it was interrupted
			if readOnly {
				continue
			}
			if err := os.RemoveAll(path); err != nil {
				return nil, fmt.Errorf("node: open snapshots: %w", err)
			}
			continue
		}
		if entry.IsDir() {
			if err := validateMetaFile(filepath.Join(path, "meta.json")); err != nil {
				return nil, &DamagedLogError{Path: path, Cause: err}
			}
		}
	}
	files, err := raft.NewFileSnapshotStoreWithLogger(dir, 1, logger) // nothing reads an older one
	if err != nil {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	store := &snapshotStore{SnapshotStore: &fileSnapshotStore{files, folder}}
	store.statDisk = func() *api.Disk { return datadir.DiskOf(dir) }
	list, err := store.List()
	if err != nil {
		return nil, fmt.Errorf("node: open snapshots: %w", err)
	}
	if len(list) == 0 {
		return store, nil
	}
	_, content, err := store.Open(list[0].ID) // reads it all and compares its checksum
	if err != nil {
		return nil, &DamagedLogError{Path: filepath.Join(folder, list[0].ID), Cause: err}
	}
	store.verifiedMeta, store.verifiedPath = list[0], filepath.Join(folder, list[0].ID, "state.bin")
	return store, content.Close()
}

func validateMetaFile(path string) error {
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	return validateMetaJSON(content)
}

func validateMetaJSON(content []byte) error {
	var meta raft.SnapshotMeta
	if err := json.Unmarshal(content, &meta); err != nil {
		return fmt.Errorf("meta.json: %w", err)
	}
	if meta.Index == 0 || meta.Version > raft.SnapshotVersionMax {
		return fmt.Errorf("meta.json: version %d, index %d", meta.Version, meta.Index)
	}
	return nil
}
