package main

import (
	"bytes"
	"encoding/gob"
	"fmt"
	"io"
	"maps"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"
)

// table is the database's state machine. raftfsm.FSM wraps it, and adds the custodians' state and the data keys.
//
// The table stores ciphertext and never decrypts it, so a process needs no key to apply its log. All processes can
// therefore start together after a complete outage, and no entry waits for a device. A database that has to decrypt
// entries as it applies them must open the custodian and fetch its key before it starts the log: see
// node.Node.KeepState.
type table struct {
	restoreCount atomic.Uint64 // the number of times that a snapshot has replaced the rows

	mu   sync.RWMutex
	rows map[string][]byte // a value is never changed in place
}

func newTable() *table {
	return &table{rows: map[string][]byte{}}
}

// The first byte of a log entry is its operation.
const (
	setRow    = 's'
	addRow    = 'a' // sets the row unless it already exists
	deleteRow = 'd'
)

// encodeRowEntry encodes a log entry: the operation, the row name's length in one byte, the row name and the value.
func encodeRowEntry(op byte, row string, value []byte) []byte {
	return append(append([]byte{op, byte(len(row))}, row...), value...)
}

func parseRowEntry(entry []byte) (op byte, row string, value []byte) {
	end := 2 + int(entry[1])
	return entry[0], string(entry[2:end]), entry[end:]
}

// Apply implements raft.FSM.
func (t *table) Apply(entry *raft.Log) any {
	op, row, value := parseRowEntry(entry.Data)
	t.mu.Lock()
	defer t.mu.Unlock()
	switch op {
	case deleteRow:
		delete(t.rows, row)
	case setRow, addRow:
		if _, exists := t.rows[row]; op == setRow || !exists {
			t.rows[row] = bytes.Clone(value) // the log may reuse the entry's bytes
		}
	default:
		panic(fmt.Sprintf("log entry %d requires a newer sealedkv: unknown operation %q", entry.Index, op))
	}
	return nil
}

// get returns a row's value, or nil.
func (t *table) get(row string) []byte {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.rows[row]
}

// all returns a shallow copy of the rows.
func (t *table) all() map[string][]byte {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return maps.Clone(t.rows)
}

// Snapshot implements raft.FSM. A snapshot holds ciphertext, as the table does.
func (t *table) Snapshot() (raft.FSMSnapshot, error) {
	return snapshot{t.all()}, nil
}

type snapshot struct{ rows map[string][]byte }

// Persist implements raft.FSMSnapshot.
func (s snapshot) Persist(sink raft.SnapshotSink) error {
	if err := gob.NewEncoder(sink).Encode(s.rows); err != nil {
		sink.Cancel()
		return err
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot.
func (snapshot) Release() {}

// Restore implements raft.FSM. If the snapshot cannot be read, nothing changes.
func (t *table) Restore(content io.ReadCloser) error {
	defer content.Close()
	var rows map[string][]byte
	if err := gob.NewDecoder(content).Decode(&rows); err != nil {
		return err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.rows = rows
	t.restoreCount.Add(1)
	return nil
}
