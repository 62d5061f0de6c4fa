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
	// reconcileEvery is the longest time between two runs of each part of the reconciler.
	reconcileEvery = 30 * time.Second
	// reconcileRetry is the longest time until a part that failed runs again. Most failures are for
	// want of a leader, and there soon is one.
	reconcileRetry = 2 * time.Second
	// minPause is the shortest pause between two runs. After a long run, the pause is
	// pauseFactor times as long as the run, up to maxPause: many changes then share one run.
	minPause    = 20 * time.Millisecond
	pauseFactor = 20
	// maxPause is the longest such pause, so that the next run soon follows one that had much
	// to do.
	maxPause = time.Second
)

// Reconciler makes the device agree with the log. It loads the keys that the device should hold,
// tells the cluster which keys it holds, and deletes what an applied Destroy or Abort names,
// spare copies, and objects that lost against another of their request. It deletes nothing else.
type Reconciler struct {
	node       *local.Node
	device     *Device
	membership *local.Membership // from Start on
	rules      *approval.Rules   // from Start on
	survey     *survey.Survey    // from Start on
	waking     sync.Mutex        // nothing else is locked under it
	wakes      []chan struct{}   // of the parts
	holding    *holdings
	progress   atomic.Pointer[Progress]
	progressOf atomic.Uint64 // the device's count of erasures when progress was computed
	refused    atomic.Pointer[[]fsm.VersionRef]
	booted     atomic.Bool // a linearizable read was answered since the start

	loads, deletions chan struct{} // wake these parts

	loader loader     // used by reconcile only
	noWeak weakSearch // used by markWeak only: the last search that found nothing
}

func newReconciler(d *Device) *Reconciler {
	r := &Reconciler{node: d.node, device: d, holding: newHoldings(), loads: make(chan struct{}, 1), deletions: make(chan struct{}, 1)}
	r.loader = newLoader(r)
	r.progress.Store(&Progress{})
	r.refused.Store(new([]fsm.VersionRef))
	return r
}

// Start begins the work. rules say which keys must not be destroyed without approvals.
func (r *Reconciler) Start(m *local.Membership, rules *approval.Rules, s *survey.Survey) {
	r.membership, r.rules, r.survey = m, rules, s
	r.part("reconcile", r.loader.reconcile, r.loads, fsm.TableKeys, fsm.TableVersions, fsm.TableSharings, fsm.TableCoverage, fsm.TableMembers)
	r.part("sweep", r.sweep, make(chan struct{}, 1), fsm.TableAborts)
	r.part("destroy", r.destroyDue, make(chan struct{}, 1), fsm.TableVersions)
	r.part("tombstones", r.deleteDestroyed, r.deletions, fsm.TableTombstones)
	r.part("weak keys", r.markWeak, make(chan struct{}, 1), fsm.TableKeys, fsm.TableVersions, fsm.TableMembers, fsm.TableCluster)
	r.part("former blobs", r.dropFormer, make(chan struct{}, 1), fsm.TableMembers, fsm.TableCluster, fsm.TableCeremonies)
	r.part("attestations", r.device.attestations.commitDue, r.device.attestations.wakes, fsm.TableMembers, fsm.TableCluster)
	r.part("only copies", r.reportOnlyCopies, make(chan struct{}, 1), fsm.TableCertificates, fsm.TableCluster)
	r.node.Go(r.cover)
}

// part calls look whenever something may have changed, or wakes gets a value.
// A call that fails is tried again.
func (r *Reconciler) part(name string, look func(context.Context) (time.Duration, error), wakes chan struct{}, tables ...fsm.Table) {
	changed := r.membership.State.Watch(tables...)
	r.waking.Lock()
	r.wakes = append(r.wakes, wakes)
	r.waking.Unlock()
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
			pause := min(max(minPause, pauseFactor*time.Since(began)), maxPause)
			notBefore = time.Now().Add(pause)
			if again <= 0 || again > reconcileEvery {
				again = reconcileEvery
			}
			if err != nil {
				again = min(again, reconcileRetry)
			}
			timer.Reset(pause + again)
		}
	})
}

// wake makes the part that waits for this channel run again.
func wake(part chan struct{}) {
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
	r.waking.Lock()
	defer r.waking.Unlock()
	for _, part := range r.wakes {
		wake(part)
	}
}

// Refused returns versions that the device refused when they were last loaded. Do not change the list.
func (r *Reconciler) Refused() []fsm.VersionRef { return *r.refused.Load() }
