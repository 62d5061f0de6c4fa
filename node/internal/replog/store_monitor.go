package replog

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// ErrDisk means that this node cannot write its log, or a snapshot that the leader sends, because its
// disk is full or failing. While it cannot store entries, the node continues with the state that it
// has, and rejects changes. It normally recovers by itself once a write succeeds. A failure to write
// Raft's current term also matches ErrDisk, but stops the log permanently, except at a sole voter.
var ErrDisk = errors.New("the log cannot be written on this node's disk")

// A diskFailure describes a failed write to the log.
type diskFailure struct {
	err error // wrapped in ErrDisk
}

// A monitoredLog is a [raft.LogStore] that records whether the last write failed.
//
// When a follower cannot store entries, Raft merely logs the error, and the leader retries
// indefinitely. Without this record, the node would appear healthy, and a caller that proposed a
// change through it would wait for an entry that the node cannot store.
type monitoredLog struct {
	raft.LogStore
	writes      writeTimer
	failure     atomic.Pointer[diskFailure] // set by recordResult; cleared by the next successful write
	writeFailed wait.Signal                 // fires when a failure is recorded, here or for a snapshot
	fail        func(error)                 // stops the log permanently; nil until Raft is about to start
}

// StoreLog implements [raft.LogStore].
func (m *monitoredLog) StoreLog(entry *raft.Log) error { return m.StoreLogs([]*raft.Log{entry}) }

// StoreLogs implements [raft.LogStore].
func (m *monitoredLog) StoreLogs(entries []*raft.Log) error {
	defer m.writes.recordSince(time.Now())
	err := m.LogStore.StoreLogs(entries)
	return m.recordResult(err)
}

// GetLog implements [raft.LogStore].
//
// bbolt maps its file into memory, and maps it again when a write makes the file grow. If that fails,
// the write fails, and all later reads and writes return ErrInvalidMapping. The log must then stop,
// which recordResult ensures at the next write. But a follower that has to read an entry before each
// write never reaches that write. GetLog therefore passes the error to recordResult itself.
func (m *monitoredLog) GetLog(index uint64, entry *raft.Log) error {
	err := m.LogStore.GetLog(index, entry)
	if errors.Is(err, bbolterrors.ErrInvalidMapping) {
		return m.recordResult(err)
	}
	return err // not wrapped, because Raft compares it with ==
}

// recordResult records the outcome of a write, and returns err unchanged. It stops the log if err
// follows another failure and shows that bbolt has lost its memory mapping.
func (m *monitoredLog) recordResult(err error) error {
	if err == nil {
		m.failure.Store(nil)
		return nil
	}

	if previous := m.failure.Load(); previous != nil {
		if errors.Is(err, bbolterrors.ErrInvalidMapping) && m.fail != nil {
			// bbolt does not try to map its file again, so only a restart can help. Report the
			// previous error, which explains why the mapping failed.
			m.fail(previous.err)
			return err
		}
	}
	m.failure.Store(&diskFailure{err: fmt.Errorf("%w: %w", ErrDisk, err)})
	m.writeFailed.Broadcast()
	return err
}

// DiskErr implements [Log]. It returns an error if the last write to the log failed, or if this
// member could not store a snapshot from the leader that it needs in order to catch up.
func (l *Raft) DiskErr() error {
	if failure := l.stores.monitored.failure.Load(); failure != nil {
		return failure.err
	}
	if failure := l.incomingSnapshotFailure(); failure != nil {
		return failure.err
	}
	return nil
}
