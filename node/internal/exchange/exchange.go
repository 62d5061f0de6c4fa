// Package exchange stores records that members share outside the Raft log, such as the record of the
// latest backup. Each member persists the newest value that it knows, and polls the others for theirs.
//
// Start with [Record]. The package that owns a record decides which value is newer and which reports to
// trust. [IsInFuture] and [CeremonyRange] help it to reject implausible reports.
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
	// Interval is how often a node polls the other members.
	Interval = time.Minute

	queryTimeout = time.Second
	// maxClockSkew is how far the timestamp of a record may be ahead of this node's clock.
	maxClockSkew = 5 * time.Minute
)

// Names identifies a record on disk, in RPCs and in log messages. File and Method are part of the
// released formats.
type Names struct {
	File    string // the file in the data directory, which contains deterministic CBOR
	Method  string // the RPC that returns a member's report
	Subject string // the prefix of log messages, such as "backup: the record of the newest backup"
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

// Start loads the file and registers the RPC handler, which responds with the result of calling report
// on the current value. If the file cannot be read, Start logs a warning and leaves the value unchanged.
func (r *Record[V, R]) Start(report func(V) R) {
	if err := r.Load(); err != nil {
		r.node.Logger().Warn(r.names.Subject+" cannot be read, and starts again", "reason", err)
	}
	local.Handle(r.node, r.names.Method, func(context.Context, *fsm.Member, local.Empty) (R, error) {
		return report(r.Value()), nil
	})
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

// Value returns a shallow copy of the value. The caller must not modify any data that it refers to.
func (r *Record[V, R]) Value() V {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.value
}

// Update calls change with the record locked, and persists the value if change returns true. If the file
// cannot be written, Update logs a warning and retains the new value in memory.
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

// QueryMembers requests a report from each of the other members in view, with a timeout of queryTimeout.
// It calls handle concurrently for each member. If err is not nil, report is the zero value.
func (r *Record[V, R]) QueryMembers(ctx context.Context, view *fsm.View,
	handle func(from dkek.NodeID, report R, err error)) {
	r.node.QueryOtherMembers(ctx, view, queryTimeout, func(ctx context.Context, id dkek.NodeID) {
		var report, none R
		if err := r.node.CallMember(ctx, id, r.names.Method, local.Empty{}, &report); err != nil {
			handle(id, none, err)
			return
		}
		handle(id, report, nil)
	})
}

// IsInFuture reports whether at, in Unix milliseconds, is further ahead than clock skew can explain.
// Accepting a record with such a timestamp would conceal that a newer one is due.
func IsInFuture(n *local.Node, at int64) bool { return at > n.Now().Add(maxClockSkew).UnixMilli() }

// A CeremonyRange describes how much of the history of ceremonies the replicated state covers.
type CeremonyRange struct {
	incarnation, index uint64 // the position of the state
	complete           bool   // no ceremony has been evicted
}

// RetainedCeremonies returns the range that view covers. A state without a cluster counts as complete.
func RetainedCeremonies(view *fsm.View) CeremonyRange {
	e := CeremonyRange{index: view.Index(), complete: view.Count(fsm.TableCeremonies) < fsm.MaxRetainedCeremonies}
	if cluster, ok := view.Cluster(); ok {
		e.incarnation = cluster.Incarnation
	}
	return e
}

// MayOmit reports whether a ceremony that finished at the given position could be missing from the state,
// because it was evicted or the state was restored from an older backup. Only in that case should a
// member's report of the ceremony be trusted.
func (e CeremonyRange) MayOmit(incarnation, index uint64) bool {
	return incarnation > 0 && incarnation < e.incarnation ||
		incarnation == e.incarnation && index <= e.index && !e.complete
}

// MayBeIncomplete reports whether there is a position for which MayOmit is true.
func (e CeremonyRange) MayBeIncomplete() bool { return e.incarnation > 1 || !e.complete }
