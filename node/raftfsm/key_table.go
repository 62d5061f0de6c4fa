package raftfsm

import (
	"bytes"
	"maps"
	"sync"

	"github.com/keycustodian/keycustodian/node/envelope"
)

// keyTable is the replicated table of wrapped data keys.
type keyTable struct {
	mu   sync.RWMutex
	rows wrappedKeys // never nil; a value is never modified in place
	// counts has the number of rows for each key version that wraps any. It is never nil.
	counts map[uint64]int
}

// versionOf returns the version of the cluster's key that wraps a data key, or 0 if wrapped is malformed.
func versionOf(wrapped []byte) uint64 {
	version, err := envelope.KeyVersion(wrapped)
	if err != nil {
		return 0
	}
	return uint64(version)
}

func (t *keyTable) get(id keyID) []byte {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.rows[id]
}

func (t *keyTable) clone() wrappedKeys {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.rows)
}

func (t *keyTable) countByVersion() map[uint64]int {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.counts)
}

func (t *keyTable) add(keys wrappedKeys) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, wrapped := range keys {
		t.putLocked(id, bytes.Clone(wrapped)) // the log may reuse the entry's bytes
	}
}

func (t *keyTable) replace(keys wrappedKeys) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.rows)
	clear(t.counts)
	for id, wrapped := range keys {
		t.putLocked(id, wrapped)
	}
}

func (t *keyTable) putLocked(id keyID, wrapped []byte) {
	if old, ok := t.rows[id]; ok {
		version := versionOf(old)
		t.counts[version]--
		if t.counts[version] == 0 {
			delete(t.counts, version)
		}
	}
	t.rows[id] = wrapped
	t.counts[versionOf(wrapped)]++
}
