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

// ErrDisk: this node cannot write its log, because its disk is full or fails. The node goes on
// with the state that it has, accepts no change, and recovers automatically once it can write
// again.
var ErrDisk = errors.New("the log cannot be written on this node's disk")

// diskFailure says why the last write failed, and since when writes have failed.
type diskFailure struct {
	since time.Time
	err   error
}

// monitoredLog remembers whether the last write of the log failed. Raft itself retries for ever and
// reports nothing: the node would look healthy, and a caller that asked it for a change would wait
// for entries that it cannot store.
type monitoredLog struct {
	raft.LogStore
	failure     atomic.Pointer[diskFailure] // nil: the last write succeeded
	writeFailed wait.Signal                 // fires when a write fails
	fail        func(error)                 // stops the log permanently; nil before it runs
}

func (w *monitoredLog) StoreLog(entry *raft.Log) error {
	return w.recordResult(w.LogStore.StoreLog(entry))
}

func (w *monitoredLog) StoreLogs(entries []*raft.Log) error {
	return w.recordResult(w.LogStore.StoreLogs(entries))
}

// GetLog implements raft.LogStore. It reports a lost mapping too, since Raft may have to read
// before it writes again.
func (w *monitoredLog) GetLog(index uint64, entry *raft.Log) error {
	err := w.LogStore.GetLog(index, entry)
	if errors.Is(err, bbolterrors.ErrInvalidMapping) {
		return w.recordResult(err)
	}
	return err // compared by Raft
}

func (w *monitoredLog) recordResult(err error) error {
	if err == nil {
		w.failure.Store(nil)
		return nil
	}
	since := time.Now()
	if last := w.failure.Load(); last != nil {
		since = last.since
		if errors.Is(err, bbolterrors.ErrInvalidMapping) && w.fail != nil {
			// bbolt could not map the grown file, and does not try again: only a restart helps.
			// The first error says more about the cause.
			w.fail(last.err)
			return err
		}
	}
	w.failure.Store(&diskFailure{since, fmt.Errorf("%w: %w", ErrDisk, err)})
	w.writeFailed.Fire()
	return err
}

// DiskErr says why the log cannot be written now, or nil.
func (l *Raft) DiskErr() error {
	if failure := l.stores.monitored.failure.Load(); failure != nil {
		return failure.err
	}
	if missing := l.incomingSnapshotFailure(); missing != nil {
		return missing.err
	}
	return nil
}

// CurrentAsOf returns the time up to which the state has everything that this node heard of. It also
// hears of entries that it cannot write, and so cannot apply.
func (l *Raft) CurrentAsOf() time.Time {
	last := l.LastContact()
	if failure := l.stores.monitored.failure.Load(); failure != nil && failure.since.Before(last) {
		last = failure.since
	}
	if missing := l.incomingSnapshotFailure(); missing != nil && missing.since.Before(last) {
		last = missing.since
	}
	return last
}
