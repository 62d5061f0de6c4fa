package fsm

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/keycustodian/keycustodian/dkek"
)

// Machine is one node's copy of the replicated state. Apply and Restore are for
// one caller at a time; everything else may be called concurrently with them.
type Machine struct {
	mu       sync.Mutex // one writer
	fatalErr error
	digests  digestHistory
	view     atomic.Pointer[View] // stored with mu

	changedMu sync.Mutex
	changed   chan struct{}
}

// Result is the outcome of one command.
type Result struct {
	Index uint64
	// Err is the command's refusal, with the same code on every node; nil: accepted.
	Err *Error
	// Value is the answer of an accepted command.
	Value Value
	// Repeated says that the request was answered before. This is that answer, and
	// nothing changed.
	Repeated bool
	// Changes are the rows that changed, for the parts of the node that act on them.
	Changes []Change
	// Fatal, if not nil, means that this node must stop: the cluster is at a
	// command version that this build does not read, or the index was applied
	// before. Nothing was applied, and the machine applies nothing more until a
	// Restore.
	Fatal error
}

// Change is a row that was put or removed. Requests and audit records are not
// reported.
type Change struct {
	Table Table
	// Key identifies the row within its table: see the table's type.
	Key     []byte
	Removed bool
}

// New returns an empty machine. It needs an [Init] or a Restore first.
func New() *Machine {
	m := &Machine{}
	m.view.Store(emptyView())
	return m
}

// Apply applies the command at a log index, which must be above the last one. No
// content of a command makes it panic.
func (m *Machine) Apply(index uint64, command []byte) Result {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.fatalErr != nil {
		return Result{Index: index, Fatal: m.fatalErr}
	}
	result, err := m.applyLocked(index, command)
	if err != nil {
		m.fatalErr = err
		return Result{Index: index, Fatal: err}
	}
	m.notifyChanged()
	return result
}

func (m *Machine) applyLocked(index uint64, command []byte) (Result, error) {
	c, body, unreadable := decodeCommand(command)
	before := m.State()
	t := newTxn(before, index, c)
	if t.nextMeta.Index >= index {
		return Result{}, fmt.Errorf("fsm: index %d is not above %d, which is applied", index, t.nextMeta.Index)
	}
	version := t.clusterVersion()
	if version > CommandVersion {
		return Result{}, fmt.Errorf("fsm: index %d: %w (command version %d, this build reads %d)", index, ErrUnknownKind, version, CommandVersion)
	}
	if unreadable != nil || t.isInitTooNew() || c.minVersion() > version {
		return m.skipEntryLocked(t, unreadable), nil
	}
	result := Result{Index: index}
	if first, ok := t.previousResult(); ok {
		result.Err, result.Value, result.Repeated = first.refusal(), first.Value, true
	} else {
		result.Value, result.Err = t.checkAndApply()
		remembers := !t.skipResultRecord
		if result.Err != nil { // drop all that was written before the refusal
			t = newTxn(before, index, c)
		}
		t.nextMeta.Time = t.now
		if remembers {
			t.recordResult(commandContentHash(c, body), result.Value, result.Err)
		}
	}
	result.Changes = t.changes
	m.commitLocked(t)
	return result, nil
}

// skipEntryLocked skips an entry that no build may write at the cluster's command version.
// Every build skips it, whether or not it knows what the entry means at a later
// version. No honest leader appends such an entry, and a lying leader must not be
// able to stop all nodes permanently with one.
func (m *Machine) skipEntryLocked(t *txn, unreadable error) Result {
	refusal := refuse(BadRequest, "entry %d is not a command that this cluster may use: it is skipped", t.logIndex)
	if unreadable == nil || errors.Is(unreadable, ErrUnknownKind) {
		refusal.Code = UnknownKind
	}
	m.commitLocked(t)
	return Result{Index: t.logIndex, Err: refusal}
}

// commitLocked publishes the state that a transaction made. m.mu must be held.
func (m *Machine) commitLocked(t *txn) {
	t.nextMeta.Index = t.logIndex
	m.view.Store(t.commit())
	m.digests.add(t.logIndex, t.nextMeta.digest())
}

// State returns a consistent view of the present state: the same one until
// something is applied.
func (m *Machine) State() *View { return m.view.Load() }

// Digest returns the digest of the present state.
func (m *Machine) Digest() dkek.Hash { return m.State().Digest() }

// AppliedIndex returns the index of the command that was applied last.
func (m *Machine) AppliedIndex() uint64 { return m.State().Index() }

// Changed returns a channel that is closed at the next Apply or Restore. Call it
// before reading the state.
func (m *Machine) Changed() <-chan struct{} {
	m.changedMu.Lock()
	defer m.changedMu.Unlock()
	if m.changed == nil {
		m.changed = make(chan struct{})
	}
	return m.changed
}

func (m *Machine) notifyChanged() {
	m.changedMu.Lock()
	defer m.changedMu.Unlock()
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// Validate says what Apply would answer to a command in this state. It runs the same
// code and changes nothing. The command must be stamped. The leader calls it before
// it appends a command.
func Validate(v *View, c Command) error {
	if c.Body == nil {
		return refuse(BadRequest, "command without a body")
	}
	t := newTxn(v, v.Index()+1, c)
	t.validateOnly = !v.DualControl() // which checks what a command has written
	if _, repeated := t.previousResult(); repeated {
		return nil // the log will answer it again
	}
	if _, err := t.checkAndApply(); err != nil {
		return err
	}
	return nil
}
