package device

import (
	"context"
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
	// reconcileInterval is the longest time between two runs of each part of the reconciler.
	reconcileInterval = 30 * time.Second
	// reconcileRetryDelay is the longest time until a part that failed runs again. Most failures are for
	// want of a leader, and there soon is one.
	reconcileRetryDelay = 2 * time.Second
	// minTaskDelay is the shortest pause between two runs. After a long run, the pause is
	// taskDelayFactor times as long as the run, up to maxTaskDelay: many changes then share one run.
	minTaskDelay    = 20 * time.Millisecond
	taskDelayFactor = 20
	// maxTaskDelay is the longest such pause, so that the next run soon follows one that had much
	// to do.
	maxTaskDelay = time.Second
)

// Reconciler makes the device agree with the log. It loads the keys that the device should hold,
// tells the cluster which keys it holds, and deletes what an applied Destroy or Abort names,
// spare copies, and objects that lost against another of their request. It deletes nothing else.
type Reconciler struct {
	node               *local.Node
	device             *Device
	membership         *local.Membership     // from Start on
	rules              *approval.PinnedRules // from Start on
	survey             *survey.Survey        // from Start on
	wakeMu             sync.Mutex            // nothing else is locked under it
	wakeChans          []chan struct{}       // of the parts
	coverage           *coverageChanges
	progress           atomic.Pointer[LoadProgress]
	progressEraseCount atomic.Uint64 // the device's count of erasures when progress was computed
	refused            atomic.Pointer[[]fsm.VersionRef]
	stateConfirmed     atomic.Bool // a linearizable read was answered since the start

	wakeLoader, wakeDeleter chan struct{} // wake these parts

	loader            loader        // used by reconcile only
	lastCleanWeakScan weakScanScope // used by markWeakKeys only: the last search that found nothing
}

func newReconciler(d *Device) *Reconciler {
	r := &Reconciler{node: d.node, device: d, coverage: newCoverageChanges(), wakeLoader: make(chan struct{}, 1), wakeDeleter: make(chan struct{}, 1)}
	r.loader = newLoader(r)
	r.progress.Store(&LoadProgress{})
	r.refused.Store(new([]fsm.VersionRef))
	return r
}

// Start begins the work. rules say which keys must not be destroyed without approvals.
func (r *Reconciler) Start(m *local.Membership, rules *approval.PinnedRules, s *survey.Survey) {
	r.membership, r.rules, r.survey = m, rules, s
	r.startTask("reconcile", r.loader.reconcile, r.wakeLoader, fsm.TableKeys, fsm.TableVersions, fsm.TableSharings, fsm.TableCoverage, fsm.TableMembers)
	r.startTask("sweep", r.sweepOrphans, make(chan struct{}, 1), fsm.TableAborts)
	r.startTask("destroy", r.proposeDueDestroys, make(chan struct{}, 1), fsm.TableVersions)
	r.startTask("tombstones", r.deleteDestroyed, r.wakeDeleter, fsm.TableTombstones)
	r.startTask("weak keys", r.markWeakKeys, make(chan struct{}, 1), fsm.TableKeys, fsm.TableVersions, fsm.TableMembers, fsm.TableCluster)
	r.startTask("former blobs", r.proposeDropFormerBlobs, make(chan struct{}, 1), fsm.TableMembers, fsm.TableCluster, fsm.TableCeremonies)
	r.startTask("attestations", r.device.attestations.reconcile, r.device.attestations.wakeCh, fsm.TableMembers, fsm.TableCluster)
	r.startTask("only copies", r.reportOnlyCopies, make(chan struct{}, 1), fsm.TableCertificates, fsm.TableCluster)
	r.node.Go(r.coverageLoop)
}

// startTask calls look whenever something may have changed, or wakes gets a value.
// A call that fails is tried again.
func (r *Reconciler) startTask(name string, look func(context.Context) (time.Duration, error), wakes chan struct{}, tables ...fsm.Table) {
	changed := r.membership.State.Watch(tables...)
	r.wakeMu.Lock()
	r.wakeChans = append(r.wakeChans, wakes)
	r.wakeMu.Unlock()
	r.node.Go(func(ctx context.Context) {
		timer := time.NewTimer(wait.AtOnce)
		defer timer.Stop()
		var notBefore time.Time // the end of the pause, which needs a timer only if there is work before it
		for {
			select {
			case <-ctx.Done():
				return
			case <-timer.C:
			case <-changed:
			case <-wakes:
			}
			if left := time.Until(notBefore); left > 0 && !wait.Sleep(ctx, left) {
				return
			}
			select { // this run also sees what has changed during the pause
			case <-changed:
			default:
			}
			began := time.Now()
			again, err := look(ctx)
			if err != nil && ctx.Err() == nil {
				r.node.Logger().Info("upkeep: not done yet", "part", name, "reason", err)
			}
			pause := min(max(minTaskDelay, taskDelayFactor*time.Since(began)), maxTaskDelay)
			notBefore = time.Now().Add(pause)
			if again <= 0 || again > reconcileInterval {
				again = reconcileInterval
			}
			if err != nil {
				again = min(again, reconcileRetryDelay)
			}
			timer.Reset(pause + again)
		}
	})
}

// wakeTask makes the part that waits for this channel run again.
func wakeTask(part chan struct{}) {
	select {
	case part <- struct{}{}:
	default:
	}
}

// WakeUp makes every part of the reconciler run again. It may be called with any other lock held.
func (r *Reconciler) WakeUp() {
	if r == nil {
		return
	}
	r.wakeMu.Lock()
	defer r.wakeMu.Unlock()
	for _, part := range r.wakeChans {
		wakeTask(part)
	}
}

// RefusedVersions returns versions that the device refused when they were last loaded. Do not change the list.
func (r *Reconciler) RefusedVersions() []fsm.VersionRef { return *r.refused.Load() }
