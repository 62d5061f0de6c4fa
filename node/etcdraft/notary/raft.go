package main

import (
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
)

// startRaft restarts the Raft node from its storage or, if that is empty, bootstraps a group with IDs 1 to members.
func startRaft(settings *raft.Config, members int) raft.Node {
	if last, _ := settings.Storage.LastIndex(); last > 0 {
		return raft.RestartNode(settings)
	}
	var all []raft.Peer
	for i := range members {
		all = append(all, raft.Peer{ID: uint64(i + 1)})
	}
	return raft.StartNode(settings, all)
}

// storage holds the Raft log in memory, with a copy in a file. For simplicity, the file is a single raftpb.Message,
// which is rewritten whenever a change must be persisted.
type storage struct {
	*raft.MemoryStorage
	path string
}

// openStorage loads the file at path, if it exists, and returns the storage and its newest snapshot.
func openStorage(path string) (*storage, raftpb.Snapshot, error) {
	s := &storage{raft.NewMemoryStorage(), path}
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return s, raftpb.Snapshot{}, os.MkdirAll(filepath.Dir(path), 0o700)
	}
	if err != nil {
		return nil, raftpb.Snapshot{}, err
	}
	var m raftpb.Message
	if err := m.Unmarshal(content); err != nil {
		return nil, raftpb.Snapshot{}, fmt.Errorf("%s is damaged: %w", path, err)
	}
	err = s.storeInMemory(raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}, m.Entries, *m.Snapshot)
	return s, *m.Snapshot, err
}

func (s *storage) storeInMemory(state raftpb.HardState, entries []raftpb.Entry, snapshot raftpb.Snapshot) error {
	if !raft.IsEmptySnap(snapshot) {
		if err := s.ApplySnapshot(snapshot); err != nil {
			return err
		}
	}
	if !raft.IsEmptyHardState(state) {
		if err := s.SetHardState(state); err != nil {
			return err
		}
	}
	return s.Append(entries)
}

// save stores the state, entries and snapshot of ready, and syncs them to disk if Raft requires it.
func (s *storage) save(ready raft.Ready) error {
	if err := s.storeInMemory(ready.HardState, ready.Entries, ready.Snapshot); err != nil {
		return err
	}
	if !ready.MustSync && raft.IsEmptySnap(ready.Snapshot) {
		return nil
	}

	state, _, err := s.InitialState()
	if err != nil {
		return err
	}
	snapshot, err := s.Snapshot()
	if err != nil {
		return err
	}
	m := raftpb.Message{Term: state.Term, Vote: state.Vote, Commit: state.Commit, Snapshot: &snapshot}
	if last, _ := s.LastIndex(); last > snapshot.Metadata.Index {
		if m.Entries, err = s.Entries(snapshot.Metadata.Index+1, last+1, math.MaxUint64); err != nil {
			return err
		}
	}
	content, err := m.Marshal()
	if err != nil {
		return err
	}
	return writeFileAtomic(s.path, content)
}

// writeFileAtomic replaces the content of a file atomically and durably.
func writeFileAtomic(path string, content []byte) error {
	file, err := os.OpenFile(path+".new", os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, writeErr := file.Write(content)
	syncErr := file.Sync()
	closeErr := file.Close()
	if err := errors.Join(writeErr, syncErr, closeErr); err != nil {
		return err
	}
	if err := os.Rename(file.Name(), path); err != nil {
		return err
	}
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Sync()
}
