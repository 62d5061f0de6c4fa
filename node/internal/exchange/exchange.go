// Package exchange stores records that members share outside the Raft log, such as the record of the
// latest backup. Each member persists the newest value that it knows, and polls the others for theirs.
//
// A member responds to a poll with a report, which it derives from its stored value.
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
		r.node.Logger().Warn(r.names.Subject+" cannot be read; no key is affected, "+
			"and the node will request the record from the other members", "reason", err)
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
	if err != nil {
		return fmt.Errorf("%s: %w", r.names.File, err)
	}
	var value V
	if err := local.WireDecoder.Unmarshal(content, &value); err != nil {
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
	if changed := change(&r.value); !changed {
		return
	}
	if err := r.saveLocked(); err != nil {
		r.node.Logger().Warn(r.names.Subject+" cannot be written to disk; keeping it in memory: "+
			"check the free space and permissions of the data directory", "reason", err)
	}
}

// saveLocked writes the value to the file. The caller must hold r.mu.
func (r *Record[V, R]) saveLocked() error {
	content, err := local.WireEncoder.Marshal(r.value)
	if err != nil {
		return err
	}
	return r.node.Files().Write(r.names.File, content)
}

// QueryMembers requests a report from each of the other members in view, with a timeout of queryTimeout.
// It calls handle concurrently for each member. If err is not nil, report is the zero value.
func (r *Record[V, R]) QueryMembers(ctx context.Context, view *fsm.View,
	handle func(from dkek.NodeID, report R, err error)) {
	r.node.QueryOtherMembers(ctx, view, queryTimeout, func(ctx context.Context, id dkek.NodeID) {
		var report, none R
		if err := r.node.RequestReport(ctx, id, r.names.Method, local.Empty{}, &report); err != nil {
			handle(id, none, err)
			return
		}
		handle(id, report, nil)
	})
}

// IsInFuture reports whether at, in Unix milliseconds, is further ahead than clock skew can explain.
// A backup record with such a timestamp, for example, would still look recent when the next backup is overdue.
func IsInFuture(n *local.Node, at int64) bool {
	return at > n.AgreedTime().Add(maxClockSkew).UnixMilli()
}

// firstIncarnation is the incarnation of a cluster that has never been recovered or restored.
const firstIncarnation = 1

// A CeremonyRange describes how much of the history of ceremonies the replicated state covers.
//
// Some records describe a finished ceremony, such as the latest drill. The state normally contains that
// ceremony, and is more trustworthy than a member's report. A report should be trusted only if the state
// could have lost the ceremony, which can happen in two ways:
//
//   - A recovery or restore started a new incarnation from an older state.
//   - The state reached [fsm.MaxRetainedCeremonies], and evicted old ceremonies.
type CeremonyRange struct {
	incarnation uint64 // the state's incarnation; 0 if it has no cluster
	index       uint64 // the state's log index
	complete    bool   // the state is below its limit of ceremonies, so none has been evicted
}

// RetainedCeremonies returns the range that view covers. A state without a cluster counts as complete.
func RetainedCeremonies(view *fsm.View) CeremonyRange {
	r := CeremonyRange{index: view.Index(), complete: view.Count(fsm.TableCeremonies) < fsm.MaxRetainedCeremonies}
	if cluster, ok := view.Cluster(); ok {
		r.incarnation = cluster.Incarnation
	}
	return r
}

// MayOmit reports whether the state could have lost a ceremony that finished in the given incarnation, at the
// given log index.
func (r CeremonyRange) MayOmit(incarnation, index uint64) bool {
	mayBeRolledBack := incarnation >= firstIncarnation && incarnation < r.incarnation
	mayBeEvicted := incarnation == r.incarnation && index <= r.index && !r.complete
	return mayBeRolledBack || mayBeEvicted
}

// MayBeIncomplete reports whether the state could have lost any ceremony.
func (r CeremonyRange) MayBeIncomplete() bool {
	return r.incarnation > firstIncarnation || !r.complete
}
