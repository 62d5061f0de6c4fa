package fsm

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
)

// A Machine is one node's copy of the replicated state. It applies the commands of the log, and
// publishes the state after each of them as an immutable [View].
//
// A command that fails its checks is "refused". A refusal is a normal result, which is the same on every
// node. Each command has a request ID, under which its result is recorded, so that a retry is not
// applied twice. Nodes compare digests (hashes) of their states to detect that they have diverged.
//
// One goroutine at a time may call Apply or Restore. The other methods may be called
// concurrently with them.
type Machine struct {
	mu       sync.Mutex           // serialises writers, and guards fatalErr and digests
	fatalErr error                // why the machine has stopped, or nil; see [Result.Fatal]
	digests  digestHistory        // digests of the most recent states
	view     atomic.Pointer[View] // the current state; readers load it without mu

	changedMu sync.Mutex    // guards changed
	changed   chan struct{} // closed at the next change; nil until Changed is called
}

// A Result is the outcome of applying one log entry.
type Result struct {
	// Index is the log index of the entry.
	Index uint64
	// Err is the reason why the command was refused, or nil if it was accepted or Fatal is set. For a
	// valid command, the error's code is the same on every node. An entry that is not a valid command
	// is skipped, and different builds can report different codes for it.
	Err *Error
	// Value is the return value of an accepted command.
	Value Value
	// Repeated reports that the request ID already had a result, so that nothing was changed. Err
	// and Value are those of the first result. If the ID was used for a different command, Err is a
	// [Conflict] instead.
	Repeated bool
	// Changes lists the rows that the command wrote or removed, so that the node can react to them.
	Changes []Change
	// Fatal, if not nil, means that the node must stop. Either this build does not support the
	// cluster's command version, or Index is not above the applied index. The entry was not
	// applied, and the machine applies no further entry until it is restored from a snapshot.
	Fatal error
}

// A Change identifies a row that a command wrote or removed. Changes to [TableRequests] and
// [TableAudit] are not reported.
type Change struct {
	Table Table
	// Key is the row's primary key. FORMAT.md lists the fields that form it in each table.
	Key     []byte
	Removed bool
}

// New returns a machine with an empty state. Until it has applied an [Init] or has been restored
// from the snapshot of a cluster, it refuses every command other than Init.
func New() *Machine {
	m := &Machine{}
	m.view.Store(emptyView())
	return m
}

// Apply applies the encoded command that the log contains at index, which must be greater than the
// applied index. A malformed command is refused and does not cause a panic.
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

// applyLocked applies one log entry and publishes the new state. A refusal is part of the Result;
// a non-nil error is fatal. The caller must hold m.mu.
func (m *Machine) applyLocked(index uint64, encoded []byte) (Result, error) {
	command, encodedBody, decodeErr := decodeCommand(encoded)
	before := m.State()
	t := newTxn(before, index, command)
	if t.nextMeta.Index >= index {
		return Result{}, fmt.Errorf(
			"fsm: internal error: log entry %d is out of order: entry %d has already been applied",
			index, t.nextMeta.Index)
	}

	// If this build is too old for the cluster, an entry that it cannot decode may be a valid
	// command for the other nodes. Skipping the entry would make the states diverge.
	version := t.clusterVersion()
	if version > CommandVersion {
		return Result{}, fmt.Errorf("fsm: log entry %d: %w (cluster at command version %d, this build supports %d)",
			index, ErrUnknownKind, version, CommandVersion)
	}
	if decodeErr != nil || t.needsLaterCommandVersion() {
		return m.skipEntryLocked(t, decodeErr), nil
	}

	if previous, ok := t.previousResult(); ok {
		m.commitLocked(t) // only the applied index changes
		return Result{Index: index, Err: previous.refusal(), Value: previous.Value, Repeated: true}, nil
	}

	value, refusal := t.checkAndApply()
	// The result is recorded so that a retry receives it too. There is one exception, skipResultRecord:
	// during a rekey, a key from a device that still has the former DKEK is refused, but a retry must be
	// able to succeed on a device with the new DKEK. Read the flag before t is replaced below.
	shouldRecord := !t.skipResultRecord
	if refusal != nil {
		// Discard whatever the command wrote before it was refused.
		t = newTxn(before, index, command)
	}
	t.nextMeta.Time = t.now
	if shouldRecord {
		t.recordResult(commandContentHash(command, encodedBody), value, refusal)
	}
	m.commitLocked(t)
	return Result{Index: index, Err: refusal, Value: value, Changes: t.changes}, nil
}

// needsLaterCommandVersion reports whether the command requires a later command version than the
// cluster's. An older build cannot decode such a command and skips it. Every build must skip the same
// entries, so this build must do so too, even if it knows the command.
func (t *txn) needsLaterCommandVersion() bool {
	// The Init that creates the cluster also determines its command version, so minVersion ignores the
	// settings in an Init. isInitTooNew checks them for an Init that arrives when the cluster exists.
	return t.isInitTooNew() || t.command.minVersion() > t.clusterVersion()
}

// skipEntryLocked skips a log entry that is not a valid command at the cluster's command version,
// and returns a refusal. Only the applied index changes. decodeErr is the error from decoding the
// entry, or nil if the entry needs a later command version. The caller must hold m.mu.
//
// An honest leader does not append such an entry. If the entry were fatal, a malicious leader could
// stop all nodes permanently with it, because they would encounter it again at every start.
func (m *Machine) skipEntryLocked(t *txn, decodeErr error) Result {
	refusal := refuse(BadRequest,
		"log entry %d was skipped: it is not a valid command at this cluster's version; "+
			"it changed nothing, but the leader that wrote it may be faulty or compromised", t.logIndex)
	if decodeErr == nil || errors.Is(decodeErr, ErrUnknownKind) {
		refusal.Code = UnknownKind
	}
	m.commitLocked(t)
	return Result{Index: t.logIndex, Err: refusal}
}

// commitLocked advances the applied index, publishes the state of t and records its digest. The
// caller must hold m.mu.
func (m *Machine) commitLocked(t *txn) {
	t.nextMeta.Index = t.logIndex
	m.view.Store(t.commit())
	m.digests.add(t.logIndex, t.nextMeta.digest())
}

// State returns the current state. It returns the same View until the next Apply or Restore.
func (m *Machine) State() *View { return m.view.Load() }

// AppliedIndex returns the log index of the last entry that was applied.
func (m *Machine) AppliedIndex() uint64 { return m.State().Index() }

// Changed returns a channel that is closed when Apply or Restore next publishes a state. Call
// Changed before [Machine.State], so that a change between the two calls is not missed.
func (m *Machine) Changed() <-chan struct{} {
	m.changedMu.Lock()
	defer m.changedMu.Unlock()
	if m.changed == nil {
		m.changed = make(chan struct{})
	}
	return m.changed
}

// notifyChanged wakes the goroutines that wait on the channel from [Machine.Changed].
func (m *Machine) notifyChanged() {
	m.changedMu.Lock()
	defer m.changedMu.Unlock()
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// Validate returns an [*Error] if the state v would refuse the command, whose time must be set
// (see [Stamp]). The leader calls Validate before it appends a command to the log. Validate runs
// the same code as [Machine.Apply], in a transaction that it then discards.
//
// If the request ID already has a result, Validate returns nil, and leaves it to Apply to report
// that result.
func Validate(v *View, c Command) error {
	if c.Body == nil {
		return refuse(BadRequest, "internal error: invalid command: the body is missing")
	}
	t := newTxn(v, v.Index()+1, c)
	// validateOnly lets the command save time by omitting its writes. The writes are needed if the command
	// may require a permit (the operators' approval under dual control), because that check inspects the
	// written rows.
	t.validateOnly = !v.mayNeedPermit(c.Body)
	if _, repeated := t.previousResult(); repeated {
		return nil
	}
	if _, err := t.checkAndApply(); err != nil {
		return err
	}
	return nil
}

// Fork returns a new machine with the current state of m. Commands that are applied to either machine do not affect
// the other. The two share the rows that they have in common, so the cost does not depend on the size of the state.
func (m *Machine) Fork() *Machine {
	fork := &Machine{}
	fork.view.Store(m.State())
	return fork
}
