package device

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// reconcileInterval is the longest wait between two runs of a task, not counting the pause below.
	reconcileInterval = 30 * time.Second

	// reconcileRetryDelay replaces reconcileInterval after a failed run. It is short because a typical
	// cause is that Raft has no leader, and an election does not take long.
	reconcileRetryDelay = 2 * time.Second

	// After each run, a task pauses for taskDelayFactor times the duration of the run, so that a
	// burst of changes is handled in a few runs. The pause is at least minTaskDelay. It is at most
	// maxTaskDelay, so that one long run does not hold up the next.
	minTaskDelay    = 20 * time.Millisecond
	taskDelayFactor = 20
	maxTaskDelay    = time.Second
)

// A Reconciler keeps the contents of the node's device consistent with the replicated state. It
// loads the keys that the device should hold, and reports to the cluster which keys it does hold.
//
// The work is divided into background tasks, which [Reconciler.Start] lists. Each task has its own
// goroutine, and runs when the state changes, when it is woken, and periodically.
//
// The reconciler deletes an object from the device only in these cases:
//
//   - The node has applied a Destroy command for the object's key version.
//   - The node has applied an Abort command, which cancels the request that created the object.
//   - The object is a spare: a second copy of a key that the device holds.
//   - The object is a duplicate: its request was retried, and another object became the key.
//   - In loading a key, it evicts another key to make room, or cleans up after a failure.
type Reconciler struct {
	node   *local.Node
	device *Device

	// These fields are set by Start.
	membership *local.Membership
	rules      *approval.PinnedRules
	survey     *survey.Collector

	wakeMu    sync.Mutex      // guards wakeChans; no other lock is acquired while it is held
	wakeChans []chan struct{} // the wake channel of each task

	// coverage holds the changes to the device's keys that have yet to be reported to the cluster.
	coverage *coverageChanges

	// The loader, which is the task that loads keys, publishes these values, so that status requests
	// need not wait for it. progress is stale if the device has been erased since it was computed.
	progress           atomic.Pointer[LoadProgress]
	progressEraseCount atomic.Uint64                    // Device.eraseCount to which progress applies
	refused            atomic.Pointer[[]fsm.VersionRef] // see RefusedVersions

	// stateConfirmed is set once checkMayDelete has confirmed the node's state by a linearizable read.
	// Until then the state may be stale, and cannot justify a deletion.
	stateConfirmed atomic.Bool

	// wakeLoader wakes the task that loads keys, and wakeDeleter the one that deletes destroyed keys.
	wakeLoader, wakeDeleter chan struct{}

	loader            loader        // owned by the task that loads keys
	lastCleanWeakScan weakScanScope // owned by markWeakKeys: its last scan that found no weak key
}

func newReconciler(d *Device) *Reconciler {
	r := &Reconciler{
		node:        d.node,
		device:      d,
		coverage:    newCoverageChanges(),
		wakeLoader:  make(chan struct{}, 1),
		wakeDeleter: make(chan struct{}, 1),
	}
	r.loader = newLoader(r)
	r.progress.Store(&LoadProgress{})
	r.refused.Store(new([]fsm.VersionRef))
	return r
}

// Start starts the background tasks, which run until the node stops.
//
// rules holds the node's own copies of the approval rules, which the task "destroy" consults. collector
// queries the holders of the DKEK's shares, which the task "former blobs" requires before it drops blobs.
func (r *Reconciler) Start(membership *local.Membership, rules *approval.PinnedRules, collector *survey.Collector) {
	r.membership = membership
	r.rules = rules
	r.survey = collector

	// Load the keys that the device is missing, and delete spares.
	r.startTask("reconcile", r.loader.reconcile, r.wakeLoader,
		fsm.TableKeys, fsm.TableVersions, fsm.TableSharings, fsm.TableCoverage, fsm.TableMembers)
	// Delete the objects that failed key creations have left in the device.
	r.startTask("sweep", r.sweepOrphans, make(chan struct{}, 1), fsm.TableAborts)
	// On the leader, propose a Destroy of the key versions whose waiting period before deletion is over.
	r.startTask("destroy", r.proposeDueDestroys, make(chan struct{}, 1), fsm.TableVersions)
	// Delete destroyed versions from the device, and confirm that to the cluster.
	r.startTask("tombstones", r.deleteDestroyed, r.wakeDeleter, fsm.TableTombstones)
	// Mark the keys that this device generated with firmware whose keys can be guessed.
	r.startTask("weak keys", r.markWeakKeys, make(chan struct{}, 1),
		fsm.TableKeys, fsm.TableVersions, fsm.TableMembers, fsm.TableCluster)
	// On the leader, drop the blobs (wrapped keys) under the former DKEK once a rekey is complete.
	r.startTask("former blobs", r.proposeDropFormerBlobs, make(chan struct{}, 1),
		fsm.TableMembers, fsm.TableCluster, fsm.TableCeremonies)
	// Save and commit the card's attestations: its signed statements that it generated a key.
	r.startTask("attestations", r.device.attestations.reconcile, r.device.attestations.wakeCh,
		fsm.TableMembers, fsm.TableCluster)
	// Report the names of the objects that exist nowhere but in this device.
	r.startTask("only copies", r.reportOnlyCopies, make(chan struct{}, 1), fsm.TableCertificates, fsm.TableCluster)
	// Report which keys the device has gained or lost.
	r.node.Go(r.coverageLoop)
}

// startTask starts a goroutine that calls run immediately, and again whenever one of the given
// tables of the replicated state changes or wakeCh receives a value. The name is used for logging.
//
// The duration that run returns is how soon it needs to be called again in the absence of such an
// event. Zero means reconcileInterval, which is also the upper limit. If run fails, the error is
// logged and the call is retried. That does not apply to [ErrWritePaused], which the status shows.
func (r *Reconciler) startTask(
	name string, run func(context.Context) (time.Duration, error), wakeCh chan struct{}, tables ...fsm.Table,
) {
	changed := r.membership.State.Watch(tables...)
	r.wakeMu.Lock()
	r.wakeChans = append(r.wakeChans, wakeCh)
	r.wakeMu.Unlock()

	r.node.Go(func(ctx context.Context) {
		timer := time.NewTimer(wait.MinDelay)
		defer timer.Stop()
		// The pause after a run is enforced only when the next event arrives, so that an idle task
		// needs no extra timer for it.
		var pauseEnd time.Time
		for {
			select {
			case <-ctx.Done():
				return
			case <-timer.C:
			case <-changed:
			case <-wakeCh:
			}
			if remaining := time.Until(pauseEnd); remaining > 0 && !wait.Sleep(ctx, remaining) {
				return
			}
			// This run covers the changes made during the pause, so discard their notification.
			select {
			case <-changed:
			default:
			}

			start := time.Now()
			delay, err := run(ctx)
			if errors.Is(err, ErrWritePaused) {
				delay, err = reconcileInterval, nil
			}
			if err != nil && ctx.Err() == nil {
				r.node.Logger().Info("upkeep: a background task did not finish, will retry",
					"part", name, "reason", err)
			}

			pause := min(max(minTaskDelay, taskDelayFactor*time.Since(start)), maxTaskDelay)
			pauseEnd = time.Now().Add(pause)
			if delay <= 0 || delay > reconcileInterval {
				delay = reconcileInterval
			}
			if err != nil {
				delay = min(delay, reconcileRetryDelay)
			}
			timer.Reset(pause + delay)
		}
	})
}

// wakeTask schedules a run of the task that listens on wakeCh. It does not block.
func wakeTask(wakeCh chan struct{}) {
	select {
	case wakeCh <- struct{}{}:
	default:
	}
}

// WakeUp schedules a run of every task that startTask has started. It may be called with any lock
// but r.wakeMu held, and does nothing if r is nil.
func (r *Reconciler) WakeUp() {
	if r == nil {
		return
	}
	r.wakeMu.Lock()
	defer r.wakeMu.Unlock()
	for _, wakeCh := range r.wakeChans {
		wakeTask(wakeCh)
	}
}

// RefusedVersions returns up to maxReportedRefusals key versions whose last load by the reconciler
// failed because of the key itself (see [isRefusal]). The caller must not modify the slice.
func (r *Reconciler) RefusedVersions() []fsm.VersionRef { return *r.refused.Load() }
