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

// The coverage of a key version is the replicated record of which nodes have it in their devices.
// Each node maintains its own part of that record by proposing [fsm.Cover] commands. Every command
// costs a Raft commit, so the node collects changes and proposes them in batches.
//
// A version counts as held only once it is proven, that is, once the device has shown that the object
// in it really is that key.

const (
	// coverageBatchDelay is how long the node waits for further changes before it proposes a batch.
	coverageBatchDelay = 20 * time.Millisecond

	// maxCoverageBatchDelay is the longer wait that applies while the device is only loading
	// deferred keys: new keys from other nodes, for which nobody is waiting.
	maxCoverageBatchDelay = 200 * time.Millisecond

	// coverageRetryDelay is how long the node waits after a failed proposal.
	coverageRetryDelay = time.Second
)

// coverageChanges collects the changes to this node's coverage that have yet to be proposed. It is
// safe for concurrent use.
type coverageChanges struct {
	mu      sync.Mutex              // guards pending
	pending map[fsm.VersionRef]bool // whether the device now holds the version
	wakeCh  chan struct{}           // wakes coverageLoop

	// onlyDeferredLoads selects the longer wait, maxCoverageBatchDelay. The [loader], which loads keys
	// in the background, sets it for as long as its current run has loaded only deferred keys.
	onlyDeferredLoads atomic.Bool
}

func newCoverageChanges() *coverageChanges {
	return &coverageChanges{pending: make(map[fsm.VersionRef]bool), wakeCh: make(chan struct{}, 1)}
}

// record queues a report of whether the device holds a version. It replaces any pending report for
// the same version.
func (c *coverageChanges) record(ref fsm.VersionRef, held bool) {
	c.mu.Lock()
	c.pending[ref] = held
	c.mu.Unlock()
	wakeTask(c.wakeCh)
}

// recordIfDifferent is like record, but does nothing if view already agrees with held for the node
// self.
func (c *coverageChanges) recordIfDifferent(view *fsm.View, self dkek.NodeID, ref fsm.VersionRef, held bool) {
	if covered := slices.Contains(view.Coverage(ref.Key, ref.N), self); covered != held {
		c.record(ref, held)
	}
}

// popBatch removes pending changes, and returns up to limit of them as the versions to add to and to
// drop from the coverage of the node self. It discards changes that view already reflects, and
// those of unknown or destroyed versions.
func (c *coverageChanges) popBatch(view *fsm.View, self dkek.NodeID, limit int) (add, drop []fsm.VersionRef) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for ref, held := range c.pending {
		if len(add)+len(drop) == limit {
			break
		}
		delete(c.pending, ref)
		version, ok := view.Version(ref.Key, ref.N)
		if !ok || !version.State.Live() {
			continue
		}
		if covered := slices.Contains(view.Coverage(ref.Key, ref.N), self); covered == held {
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

// RecordHeld queues a report to the cluster that the device holds a version, ready for use.
func (r *Reconciler) RecordHeld(ref fsm.VersionRef) { r.coverage.record(ref, true /* held */) }

// recordNotHeld queues a report to the cluster that the device no longer holds a version.
func (r *Reconciler) recordNotHeld(ref fsm.VersionRef) { r.coverage.record(ref, false /* held */) }

// coverageLoop proposes the queued changes in batches, and retries failed proposals. It runs until
// the node stops.
func (r *Reconciler) coverageLoop(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.coverage.wakeCh:
		}

		// Sleep in short steps, so that the long wait ends as soon as a more urgent key is loaded.
		for range maxCoverageBatchDelay / coverageBatchDelay {
			if !wait.Sleep(ctx, coverageBatchDelay) {
				return
			}
			if !r.coverage.onlyDeferredLoads.Load() {
				break
			}
		}

		if stopped := r.proposeQueuedCoverage(ctx); stopped {
			return
		}
	}
}

// proposeQueuedCoverage proposes batches until the queue is empty, or the remaining changes can wait.
// It queues the changes of a failed proposal again. It returns true if it finds that the node has stopped.
func (r *Reconciler) proposeQueuedCoverage(ctx context.Context) (stopped bool) {
	for {
		add, drop := r.coverage.popBatch(r.node.View(), r.node.ID(), fsm.MaxBatchItems)
		batchSize := len(add) + len(drop)
		if batchSize == 0 {
			return false
		}
		if err := r.proposeCoverage(ctx, add, drop); err != nil {
			if ctx.Err() != nil {
				return true
			}
			interrupted := !wait.Sleep(ctx, coverageRetryDelay)
			if interrupted || r.node.Err() != nil {
				return true
			}
			r.node.Logger().Info("upkeep: cannot report to the cluster which keys the device holds, will retry",
				"reason", err)
			r.requeueCoverage(add, drop)
		}
		if batchSize < fsm.MaxBatchItems && r.coverage.onlyDeferredLoads.Load() {
			// Let another batch accumulate. Any change recorded in the meantime has signalled
			// wakeCh, so none is missed.
			return false
		}
	}
}

// proposeCoverage proposes one batch of changes. The command refers to the device by its serial
// number, so proposeCoverage first reports the device to the cluster, unless the replicated state
// already lists that serial number for this node.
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

// requeueCoverage queues the versions of a failed proposal again. The device may have changed since
// then, so it looks up their current presence. It skips versions that are unproven or being loaded,
// because those are queued when the device has proven them.
func (r *Reconciler) requeueCoverage(refs ...[]fsm.VersionRef) {
	for _, ref := range slices.Concat(refs...) {
		if presence := r.device.slots.presenceOf(ref); presence == presenceProven || presence == presenceAbsent {
			r.coverage.record(ref, presence == presenceProven)
		}
	}
}

// resetCoverageIfBlank clears this node's coverage if its device has no DKEK, for example after a
// wipe, but the replicated state still lists keys for it. A failure is only logged, because the
// loader calls it again on its next run.
func (r *Reconciler) resetCoverageIfBlank(ctx context.Context) {
	d := r.device
	health := d.health.Load()
	if health == nil || !errors.Is(health.Err, ErrDeviceBlank) {
		return
	}
	// ErrDeviceBlank alone is not enough, because the node sets it just before it erases the device. If
	// the last known state is still Ready (the device has a DKEK), the erasure may have failed and left
	// the keys in place. The command below also requires the cluster to know the device's serial number.
	if health.Info.State == hsm.Ready || !d.IsReported() {
		return
	}
	if r.node.View().VersionsPerNode()[r.node.ID()] == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := r.node.ProposeAsSelf(ctx, &fsm.CoverReset{Node: r.node.ID(), Serial: health.Info.Serial})
	if err != nil && ctx.Err() == nil {
		r.node.Logger().Info("upkeep: cannot report to the cluster that the device is blank, will retry", "reason", err)
	}
}
