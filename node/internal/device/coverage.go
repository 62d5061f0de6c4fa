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

// coverDelay is how long a change of the device's keys waits, so that more changes go into the
// same command. It waits up to lateCoverDelay while only keys are loaded that nobody waits for.
const coverDelay, lateCoverDelay = 20 * time.Millisecond, 200 * time.Millisecond

// holdings are the changes of the device's keys that are not in the state yet.
type holdings struct {
	mu      sync.Mutex
	changed map[fsm.VersionRef]bool // true: the device holds it now
	wake    chan struct{}
	late    atomic.Bool // the loader runs, and has loaded only versions of rankLate
}

func newHoldings() *holdings {
	return &holdings{changed: make(map[fsm.VersionRef]bool), wake: make(chan struct{}, 1)}
}

func (h *holdings) note(ref fsm.VersionRef, held bool) {
	h.mu.Lock()
	h.changed[ref] = held
	h.mu.Unlock()
	select {
	case h.wake <- struct{}{}:
	default:
	}
}

// compare notes a version if the state and the device disagree about it.
func (h *holdings) compare(view *fsm.View, self dkek.NodeID, ref fsm.VersionRef, held bool) {
	if slices.Contains(view.Coverage(ref.Key, ref.N), self) != held {
		h.note(ref, held)
	}
}

// next takes changes that the state does not show yet, at most this many.
func (h *holdings) next(view *fsm.View, self dkek.NodeID, most int) (add, drop []fsm.VersionRef) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for ref, held := range h.changed {
		if len(add)+len(drop) == most {
			break
		}
		delete(h.changed, ref)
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

// Holds and gone note that the device holds a version, proven, or does not hold it any more.
func (r *Reconciler) Holds(ref fsm.VersionRef) { r.holding.note(ref, true) }
func (r *Reconciler) gone(ref fsm.VersionRef)  { r.holding.note(ref, false) }

// cover tells the cluster which keys the device holds.
func (r *Reconciler) cover(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.holding.wake:
		}
		for range lateCoverDelay / coverDelay {
			if !wait.Sleep(ctx, coverDelay) {
				return
			}
			if !r.holding.late.Load() {
				break
			}
		}
		for {
			add, drop := r.holding.next(r.node.View(), r.node.ID(), fsm.MaxBatchItems)
			if len(add)+len(drop) == 0 {
				break
			}
			if err := r.sayCover(ctx, add, drop); err != nil {
				if ctx.Err() != nil || !wait.Sleep(ctx, time.Second) || r.node.Err() != nil {
					return
				}
				r.node.Logger().Info("upkeep: the cluster could not be told yet which keys the device holds", "reason", err)
				r.retry(add, drop)
			}
			if len(add)+len(drop) < fsm.MaxBatchItems && r.holding.late.Load() {
				break // what was noted meanwhile has woken the outer loop
			}
		}
	}
}

func (r *Reconciler) sayCover(ctx context.Context, add, drop []fsm.VersionRef) error {
	d := r.device
	if !d.Reported() {
		if err := d.Report(ctx); err != nil {
			return err
		}
		if !d.Reported() {
			return ErrNotReported
		}
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := r.node.ProposeAsSelf(ctx, &fsm.Cover{Node: r.node.ID(), Serial: d.Serial(), Add: add, Drop: drop})
	return err
}

// retry notes versions again that could not be reported, as the device holds them by then. The others
// are noted after their proof.
func (r *Reconciler) retry(refs ...[]fsm.VersionRef) {
	for _, ref := range slices.Concat(refs...) {
		if is := r.device.slots.presenceOf(ref); is == proven || is == absent {
			r.holding.note(ref, is == proven)
		}
	}
}

// forgetCoverage tells the cluster that a device without a DKEK holds no key, if the state says
// otherwise.
func (r *Reconciler) forgetCoverage(ctx context.Context) {
	d := r.device
	h := d.health.Load()
	if h == nil || !errors.Is(h.Err, ErrDeviceBlank) || h.Info.State == hsm.Ready || !d.Reported() {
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
