// Package exchange keeps a record that members exchange outside the log, such as that of the newest
// backup. Each member stores the newest one that it knows in a file, and asks the others for theirs.
// The owner of a record decides which one is newer, and which reports to believe.
package exchange

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// Interval is how often a node asks the others.
	Interval = time.Minute

	queryTimeout = time.Second
	// maxClockSkew is how far a member's record may lie in this node's future.
	maxClockSkew = 5 * time.Minute
)

// Names are the names of a record. File and Method are part of the released formats.
type Names struct {
	File    string // in the data folder, deterministic CBOR
	Method  string // of the call that asks a member for its report
	Subject string // begins the lines of the node's log: "backup: the record of the newest backup"
}

// Record is a value of type V that this node stores, and that members send each other in reports of
// type R. It is safe for concurrent use.
type Record[V, R any] struct {
	node  *local.Node
	names Names

	mu    sync.Mutex
	value V
}

// New returns a record with the zero value. It reads no file and starts nothing.
func New[V, R any](n *local.Node, names Names) *Record[V, R] {
	return &Record[V, R]{node: n, names: names}
}

// Start reads the file, and answers the members with the result of report. If the file cannot be read,
// the record starts again with the zero value.
func (r *Record[V, R]) Start(report func(V) R) {
	if err := r.Load(); err != nil {
		r.node.Logger().Warn(r.names.Subject+" cannot be read, and starts again", "reason", err)
	}
	local.Handle(r.node, r.names.Method, func(context.Context, *fsm.Member, local.Empty) (R, error) { return report(r.Value()), nil })
}

// Load reads the file, if there is one. After an error the value is unchanged.
func (r *Record[V, R]) Load() error {
	content, err := r.node.Files().Read(r.names.File)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var value V
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &value)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", r.names.File, err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.value = value
	return nil
}

// Value returns the value. The caller must not change what it points to.
func (r *Record[V, R]) Value() V {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.value
}

// Update calls change with the value, and writes the file if that reports a change. If the file cannot
// be written, the new value is still kept in memory.
func (r *Record[V, R]) Update(change func(*V) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !change(&r.value) {
		return
	}
	content, err := local.WireEncoder.Marshal(r.value)
	if err == nil {
		err = r.node.Files().Write(r.names.File, content)
	}
	if err != nil {
		r.node.Logger().Warn(r.names.Subject+" cannot be written", "reason", err)
	}
}

// QueryMembers asks the other members of a state for their reports, and waits for queryTimeout at most. It calls
// heard for each of them, concurrently. With an error the report is the zero value.
func (r *Record[V, R]) QueryMembers(ctx context.Context, view *fsm.View, handle func(from dkek.NodeID, report R, err error)) {
	r.node.QueryOtherMembers(ctx, view, queryTimeout, func(ctx context.Context, id dkek.NodeID) {
		var report, none R
		if err := r.node.CallMember(ctx, id, r.names.Method, local.Empty{}, &report); err != nil {
			handle(id, none, err)
			return
		}
		handle(id, report, nil)
	})
}

// IsInFuture reports whether a time in Unix milliseconds is later than clocks that differ can explain. A
// record with such a time would hide that a newer one is due.
func IsInFuture(n *local.Node, at int64) bool { return at > n.Now().Add(maxClockSkew).UnixMilli() }

// CeremonyRange says which ceremonies a state has.
type CeremonyRange struct {
	incarnation, index uint64
	complete           bool // it has forgotten none
}

// RetainedCeremonies returns the extent of a state. A state without a cluster lacks nothing.
func RetainedCeremonies(view *fsm.View) CeremonyRange {
	e := CeremonyRange{index: view.Index(), complete: view.Count(fsm.TableCeremonies) < fsm.MaxRetainedCeremonies}
	if cluster, ok := view.Cluster(); ok {
		e.incarnation = cluster.Incarnation
	}
	return e
}

// MayOmit reports whether a ceremony can have ended at this position, although the state does not show
// it: the state has forgotten it, or was restored from an earlier backup. Only then does a member's word count.
func (e CeremonyRange) MayOmit(incarnation, index uint64) bool {
	return incarnation > 0 && incarnation < e.incarnation || incarnation == e.incarnation && index <= e.index && !e.complete
}

// MayBeIncomplete reports whether there is a position for which MayOmit is true.
func (e CeremonyRange) MayBeIncomplete() bool { return e.incarnation > 1 || !e.complete }
