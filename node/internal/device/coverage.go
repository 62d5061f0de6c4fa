package device

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// coverageBatchDelay is how long a change of the device's keys waits, so that more changes go into the
// same command. It waits up to maxCoverageBatchDelay while only keys are loaded that nobody waits for.
const coverageBatchDelay, maxCoverageBatchDelay = 20 * time.Millisecond, 200 * time.Millisecond

// coverageChanges are the changes of the device's keys that are not in the state yet.
type coverageChanges struct {
	mu                sync.Mutex
	pending           map[fsm.VersionRef]bool // true: the device holds it now
	wakeCh            chan struct{}
	onlyDeferredLoads atomic.Bool // the loader runs, and has loaded only versions of backlogDeferred
}

func newCoverageChanges() *coverageChanges {
	return &coverageChanges{pending: make(map[fsm.VersionRef]bool), wakeCh: make(chan struct{}, 1)}
}

func (h *coverageChanges) record(ref fsm.VersionRef, held bool) {
	h.mu.Lock()
	h.pending[ref] = held
	h.mu.Unlock()
	select {
	case h.wakeCh <- struct{}{}:
	default:
	}
}

// recordIfDifferent notes a version if the state and the device disagree about it.
func (h *coverageChanges) recordIfDifferent(view *fsm.View, self dkek.NodeID, ref fsm.VersionRef, held bool) {
	if slices.Contains(view.Coverage(ref.Key, ref.N), self) != held {
		h.record(ref, held)
	}
}

// popBatch takes changes that the state does not show yet, at most this many.
func (h *coverageChanges) popBatch(view *fsm.View, self dkek.NodeID, most int) (add, drop []fsm.VersionRef) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for ref, held := range h.pending {
		if len(add)+len(drop) == most {
			break
		}
		delete(h.pending, ref)
		version, ok := view.Version(ref.Key, ref.N)
		if !ok || !version.State.Live() || slices.Contains(view.Coverage(ref.Key, ref.N), self) == held {
			continue
		}
		if held {
			add = append(add, ref)
		} else {
			drop = append(drop, ref)
		}
	}
	return add, drop
}

// RecordHeld and gone note that the device holds a version, proven, or does not hold it any more.
func (r *Reconciler) RecordHeld(ref fsm.VersionRef)    { r.coverage.record(ref, true) }
func (r *Reconciler) recordNotHeld(ref fsm.VersionRef) { r.coverage.record(ref, false) }

// coverageLoop tells the cluster which keys the device holds.
func (r *Reconciler) coverageLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.coverage.wakeCh:
		}
		for range maxCoverageBatchDelay / coverageBatchDelay {
			if !wait.Sleep(ctx, coverageBatchDelay) {
				return
			}
			if !r.coverage.onlyDeferredLoads.Load() {
				break
			}
		}
		for {
			add, drop := r.coverage.popBatch(r.node.View(), r.node.ID(), fsm.MaxBatchItems)
			if len(add)+len(drop) == 0 {
				break
			}
			if err := r.proposeCoverage(ctx, add, drop); err != nil {
				if ctx.Err() != nil || !wait.Sleep(ctx, time.Second) || r.node.Err() != nil {
					return
				}
				r.node.Logger().Info("upkeep: the cluster could not be told yet which keys the device holds", "reason", err)
				r.requeueCoverage(add, drop)
			}
			if len(add)+len(drop) < fsm.MaxBatchItems && r.coverage.onlyDeferredLoads.Load() {
				break // what was noted meanwhile has woken the outer loop
			}
		}
	}
}

func (r *Reconciler) proposeCoverage(ctx context.Context, add, drop []fsm.VersionRef) error {
	d := r.device
	if !d.IsReported() {
		if err := d.ReportIfChanged(ctx); err != nil {
			return err
		}
		if !d.IsReported() {
			return ErrNotReported
		}
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := r.node.ProposeAsSelf(ctx, &fsm.Cover{Node: r.node.ID(), Serial: d.Serial(), Add: add, Drop: drop})
	return err
}

// requeueCoverage notes versions again that could not be reported, as the device holds them by then. The others
// are noted after their proof.
func (r *Reconciler) requeueCoverage(refs ...[]fsm.VersionRef) {
	for _, ref := range slices.Concat(refs...) {
		if is := r.device.slots.presenceOf(ref); is == presenceProven || is == presenceAbsent {
			r.coverage.record(ref, is == presenceProven)
		}
	}
}

// resetCoverageIfBlank tells the cluster that a device without a DKEK holds no key, if the state says
// otherwise.
func (r *Reconciler) resetCoverageIfBlank(ctx context.Context) {
	d := r.device
	h := d.health.Load()
	if h == nil || !errors.Is(h.Err, ErrDeviceBlank) || h.Info.State == hsm.Ready || !d.IsReported() {
		return
	}
	if r.node.View().VersionsPerNode()[r.node.ID()] == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	if _, err := r.node.ProposeAsSelf(ctx, &fsm.CoverReset{Node: r.node.ID(), Serial: h.Info.Serial}); err != nil && ctx.Err() == nil {
		r.node.Logger().Info("upkeep: the cluster could not be told yet that the device is blank", "reason", err)
	}
}
