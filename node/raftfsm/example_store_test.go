package raftfsm_test

import (
	"encoding/json"
	"io"
	"sync"

	"github.com/hashicorp/raft"
)

// store is the state machine of an existing database, which knows nothing of keycustodian. Its entries and its
// snapshots are JSON objects of rows.
type store struct {
	mu   sync.Mutex
	rows map[string][]byte
}

func (s *store) get(row string) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rows[row]
}

func setEntry(row string, value []byte) []byte {
	entry, _ := json.Marshal(map[string][]byte{row: value})
	return entry
}

func (s *store) Apply(entry *raft.Log) any {
	s.mu.Lock()
	defer s.mu.Unlock()
	return json.Unmarshal(entry.Data, &s.rows)
}

func (s *store) Restore(content io.ReadCloser) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rows = nil
	return json.NewDecoder(content).Decode(&s.rows)
}

func (s *store) Snapshot() (raft.FSMSnapshot, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	content, err := json.Marshal(s.rows)
	return storeSnapshot(content), err
}

type storeSnapshot []byte

func (s storeSnapshot) Persist(sink raft.SnapshotSink) error {
	if _, err := sink.Write(s); err != nil {
		return err
	}
	return sink.Close()
}

func (storeSnapshot) Release() {}
