package device

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// busyLoadDelay is the pause between two loads while the device is also serving key operations.
	busyLoadDelay = 2 * time.Millisecond

	// failedLoadRetryDelay is how long the loader waits before it retries a version that failed. The retry
	// does not reach the device while the [WriteLimiter] pauses it.
	failedLoadRetryDelay = time.Minute

	// rescanDelay is how long the loader waits after the device has failed or changed, or could not be scanned.
	rescanDelay = time.Second

	// storageRetryDelay is how long all loading pauses after a failure of the device's storage.
	storageRetryDelay = 2 * time.Second

	// fullRetryDelay is how long a full device is assumed to stay full if its slots do not change.
	// It is long because each attempt wears out a card.
	fullRetryDelay = time.Hour

	// maxEvictionGrants limits the size of loader.evictionGranted.
	maxEvictionGrants = 10_000

	// maxReportedRefusals limits how many versions the node reports to other nodes as refused by its
	// device (see isRefusal).
	maxReportedRefusals = 100
)

// A loader is the task of the [Reconciler] that loads keys into the device in the background.
//
// It maintains a [backlog] of the key versions that the device could hold but has not loaded and proven.
// To prove a key is to have the device use it, and to check the result. Each run ([loader.reconcile])
// updates the backlog and works through it in order of priority. The loader remembers failed loads and a
// full device, so that it does not retry in every run.
//
// A device has a limited number of slots for keys. The [SlotTable] caches their contents, which it reads
// by a scan (a listing) of the device. To evict a key is to delete it from its slot. It can be loaded
// again later, because the cluster stores the wrapped key.
//
// The backlog has one queue for each class, which is a combination of a key type and one of these states:
//
//   - backlogNeedsCopies: the version is new, and too few devices of the cluster hold it. Only for such a
//     version does the loader evict other keys.
//   - backlogUnproven: it is already in the device, and only has to be proven.
//   - backlogNormal: it is loaded if it fits.
//   - backlogDeferred: likewise, but it first waits for the end of a burst of key creations.
//   - backlogCommitting: this node is still creating it in the device, so it must not be loaded.
//   - backlogAttempted: the current run has tried it, so it waits for the next run.
//   - backlogFailed: its load failed recently.
//   - backlogClash: it conflicts with a key in the device, as two keys with the same object number do in
//     a YubiHSM.
//
// A loader is used by a single goroutine.
type loader struct {
	*Reconciler
	startedAt time.Time // the backlog sorts failed versions by their time of failure relative to this

	backlog       backlog
	inputs        backlogInputs    // values such as the device's KCV; a change causes a rebuild of the backlog
	capabilities  hsm.Capabilities // of the device when the backlog was last rebuilt
	lastRebuildAt time.Time        // when the backlog was last rebuilt
	deferral      loadDeferral     // delays loads during a burst of key creations
	running       bool             // whether loadBacklog is running

	// failed holds the last failure of each version that could not be loaded. A full device is recorded
	// in fullFor instead.
	failed map[fsm.VersionRef]failedLoad

	// evictionGranted holds the versions that were successfully loaded with permission to evict. They do
	// not get that permission again, or else a small device would keep evicting new keys for one another.
	// See recordEvictionGrant for its size limit.
	evictionGranted map[fsm.VersionRef]bool

	// fullFor holds the key types that did not fit into the device, or anyKeyType if nothing fits.
	fullFor map[hsm.KeyType]fullObservation

	// wasFull is true if fullFor had entries when this run began. It prevents the progress report from
	// showing free capacity merely because those entries have expired. It is reset when loadBacklog
	// returns, and when the backlog is rebuilt.
	wasFull bool

	storageFailedAt time.Time // last failure of the device's storage; zero after a successful load
}

func newLoader(r *Reconciler) loader {
	return loader{
		Reconciler:      r,
		startedAt:       time.Now(),
		backlog:         newBacklog(),
		failed:          make(map[fsm.VersionRef]failedLoad),
		evictionGranted: make(map[fsm.VersionRef]bool),
		fullFor:         make(map[hsm.KeyType]fullObservation),
	}
}

// A failedLoad describes a failure to load a version.
type failedLoad struct {
	at             time.Time
	storageFailure bool // the device's storage failed, which is not specific to this version
	refused        bool // the device has refused the key; see isRefusal
	clash          bool // the key conflicts with another key in the device, which was not evicted
}

// backlogState returns the state in which the failed version waits in the backlog.
func (f failedLoad) backlogState() backlogState {
	if f.clash {
		return backlogClash
	}
	return backlogFailed
}

// A fullObservation records that the device was found to be full.
type fullObservation struct {
	at time.Time

	// changeSeq is the value of the slot table's change counter for which the observation holds. Any
	// later change may have freed capacity.
	changeSeq uint64
}

// anyKeyType is the key in loader.fullFor for a device in which not even a small key fits, typically
// because it has no free slot.
const anyKeyType hsm.KeyType = ""

// LoadProgress describes how many of the cluster's key versions the device has loaded.
type LoadProgress struct {
	Total  int // versions that are not destroyed, except those that this node is still creating
	Done   int // versions that are loaded and proven
	Failed int // versions that failed to load and will be retried; for a full device or a conflict, see Room

	// Unable counts the versions that the device cannot hold, because it does not support their key
	// type or blob format, or because they have no blob under its DKEK. Other devices serve them.
	Unable int

	Room bool      // false if a version did not fit, or conflicts with another key in the device
	At   time.Time // when the figures were computed; zero if they have not been yet
}

// reconcile performs one run of the loader: it loads the missing versions that fit, and deletes
// second copies of keys (spares). It returns the delay until the next run, or 0 for the default.
func (l *loader) reconcile(ctx context.Context) (time.Duration, error) {
	d := l.device
	if err := d.CheckUsable(); err != nil {
		// If the device was erased, the replicated state must stop counting it as holding keys.
		l.resetCoverageIfBlank(ctx)
		return 0, nil // the reconciler is woken when the device becomes usable
	}
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return rescanDelay, err
	}
	// A node recognises its keys in the device by a tag, but some cards overwrite the tag. Identify such
	// symmetric keys by a MAC first, so that they are not loaded a second time.
	mustRetryIdentify := d.slots.identifySymmetricKeys(ctx)

	l.wasFull = len(l.fullFor) > 0
	l.expireFullObservations(d.slots.currentChangeSeq())
	view := l.updateBacklog()
	l.requeueWaiting(view)
	l.publishProgress(view)

	if remaining := storageRetryDelay - time.Since(l.storageFailedAt); remaining > 0 {
		return remaining, nil
	}
	if retryDelay, err := l.loadBacklog(ctx, view); retryDelay > 0 || err != nil {
		return retryDelay, err
	}

	delay := l.nextRunDelay()
	if mustRetryIdentify {
		delay = min(delay, reconcileRetryDelay)
	}
	err := l.deleteSpares(ctx)
	return delay, err
}

// loadBacklog loads versions from the backlog until none is ready. If a failure of the device stops
// it early, it returns the delay before the next attempt.
func (l *loader) loadBacklog(ctx context.Context, view *fsm.View) (time.Duration, error) {
	d := l.device
	l.running = true
	defer func() {
		l.running = false
		l.wasFull = false
		l.coverage.onlyDeferredLoads.Store(false)
		l.publishProgress(view)
	}()

	deviceBusy := false  // whether key operations ran during the previous load
	onlyDeferred := true // whether all loads of this run so far were deferred ones
	for {
		ref, class, ok := l.nextToLoad()
		if !ok {
			return 0, nil
		}
		// The node reports to the cluster which keys its device holds (its coverage). Nobody waits for
		// deferred loads, so the task that sends those reports may collect them in larger batches.
		onlyDeferred = onlyDeferred && class.state == backlogDeferred
		l.coverage.onlyDeferredLoads.Store(onlyDeferred)
		if deviceBusy && !wait.Sleep(ctx, busyLoadDelay) {
			return 0, ctx.Err()
		}
		if err := ctx.Err(); err != nil {
			return 0, err
		}

		// lruClock is a counter that advances whenever a key is acquired, so a successful load adds one.
		// If it advances further, the device is also serving key operations.
		expectedClock := d.slots.lruClock.Load()
		err := l.loadVersion(ctx, view, ref, class)
		if err == nil {
			expectedClock++
		}
		deviceBusy = d.slots.lruClock.Load() > expectedClock

		if errors.Is(err, hsm.ErrStorage) {
			l.storageFailedAt = time.Now()
			return storageRetryDelay, nil // other versions would fail too
		}
		// Stop if the device has failed or changed. Loading resumes once it is usable and has been scanned.
		if d.CheckUsable() != nil || !d.slots.isValid() {
			return rescanDelay, nil
		}
		view = l.updateBacklog()
		l.publishProgress(view)
	}
}

// nextToLoad returns the next version to load, or false if none is ready. Versions with too few
// copies normally come first, then those that are already in the device and only need a proof, and
// then the rest, newest first.
func (l *loader) nextToLoad() (fsm.VersionRef, backlogClass, bool) {
	priorities := []backlogState{backlogNeedsCopies, backlogUnproven}
	if l.device.slots.countProven() == 0 {
		// A version with too few copies may need an eviction, and only proven keys are evicted. So
		// prove one first.
		slices.Reverse(priorities)
	}
	for _, state := range priorities {
		if item, class, ok := l.backlog.firstMatching(func(c backlogClass) bool { return c.state == state }); ok {
			return item.ref, class, true
		}
	}
	item, class, ok := l.backlog.firstMatching(func(c backlogClass) bool {
		due := c.state == backlogNormal || (c.state == backlogDeferred && l.deferral.remaining() == 0)
		return due && !l.isFullFor(c.keyType)
	})
	return item.ref, class, ok
}

// loadVersion loads one version from the backlog, records the outcome, and updates the backlog.
func (l *loader) loadVersion(ctx context.Context, view *fsm.View, ref fsm.VersionRef, class backlogClass) error {
	slots := l.device.slots
	version, hasVersion := view.Version(ref.Key, ref.N)
	key, hasKey := view.KeyByID(ref.Key)
	if !hasVersion || !hasKey {
		l.backlog.remove(ref)
		return nil
	}

	mayEvict := class.state == backlogNeedsCopies && l.needsCopiesUrgently(view, key, version)
	seqBefore := slots.currentChangeSeq()
	loaded, err := slots.AcquireKey(ctx, key, version, mayEvict)
	if err != nil {
		l.handleLoadError(ctx, ref, key.Type, seqBefore, err)
	} else {
		slots.ReleaseKey(loaded) // the key stays in the device
		l.retryStorageFailures(view)
		if mayEvict {
			l.recordEvictionGrant(ref)
		}
	}
	if !mayEvict {
		l.carryFullObservations(seqBefore, slots.currentChangeSeq())
	}

	// This run must not select the version again. A version that did not fit can stay in its queue,
	// provided that nextToLoad skips that queue while the device is full.
	didNotFit := errors.Is(err, errDeviceFull) || errors.Is(err, hsm.ErrFull)
	skippedWhileFull := class.state != backlogNeedsCopies && class.state != backlogUnproven
	if didNotFit && skippedWhileFull {
		return err
	}
	// Mark any other version as attempted. reconcileVersion then removes it from the backlog if it is
	// loaded, or queues it for a retry if it has failed.
	l.backlog.put(ref, backlogClass{backlogAttempted, key.Type}, 0 /* sortKey */)
	l.reconcileVersion(view, version, false /* mayDefer */)
	return err
}

// handleLoadError records what the error of a load shows about the device or about the version ref.
// seqBefore is the value of the slot table's change counter before the load.
func (l *loader) handleLoadError(
	ctx context.Context, ref fsm.VersionRef, keyType hsm.KeyType, seqBefore uint64, err error,
) {
	var destroyedErr *fsm.Error
	switch {
	case errors.Is(err, errDeviceFull):
		// No key of any type fits, typically because no slot is free.
		l.fullFor[anyKeyType] = fullObservation{at: time.Now(), changeSeq: seqBefore}
	case errors.Is(err, hsm.ErrFull):
		// The device is out of memory, but a smaller type of key may still fit.
		l.fullFor[keyType] = fullObservation{at: time.Now(), changeSeq: seqBefore}
	case isClashError(err):
		// The device cannot hold this key together with one of its other keys. If the loader evicted that
		// other key, it would load the two alternately for ever. The eviction is therefore left to an
		// operation that needs this key.
		l.recordFailure(ref, failedLoad{at: time.Now(), clash: true})
	case errors.Is(err, errProvisioning), errors.Is(err, ErrDeviceBlank):
		// The version will be loaded when the device has a DKEK again.
	case ctx.Err() != nil, errors.As(err, &destroyedErr):
		// The load was cancelled, or the version was destroyed during the load.
	default:
		if !errors.Is(err, ErrWritePaused) {
			l.node.Logger().Warn("upkeep: cannot load a key into the device, will retry",
				"key", ref.Key, "version", ref.N, "reason", err)
		}
		l.recordFailure(ref, failedLoad{
			at:             time.Now(),
			storageFailure: errors.Is(err, hsm.ErrStorage),
			refused:        isRefusal(err),
		})
	}
}

// nextRunDelay returns the time until a waiting version may be ready to load, within the limits of
// minTaskDelay and reconcileInterval.
func (l *loader) nextRunDelay() time.Duration {
	delay := reconcileInterval
	hasFailed := func(c backlogClass) bool { return c.state == backlogFailed || c.state == backlogClash }
	if oldest, _, ok := l.backlog.firstMatching(hasFailed); ok {
		// The sort key of a failed version is its time of failure, relative to l.startedAt.
		delay = min(delay, time.Duration(oldest.sortKey)+failedLoadRetryDelay-time.Since(l.startedAt))
	}
	if remaining := l.deferral.remaining(); remaining > 0 && l.backlog.counts[backlogDeferred] > 0 {
		delay = min(delay, remaining)
	}
	if l.backlog.counts[backlogCommitting] > 0 {
		delay = min(delay, creationQuietPeriod) // this node is about to finish creating a version
	}
	return max(delay, minTaskDelay)
}

// expireFullObservations discards the observations that are older than fullRetryDelay or that
// predate a change of the slots. changeSeq is the current value of the slot table's change counter.
func (l *loader) expireFullObservations(changeSeq uint64) {
	maps.DeleteFunc(l.fullFor, func(_ hsm.KeyType, f fullObservation) bool {
		return f.changeSeq != changeSeq || time.Since(f.at) >= fullRetryDelay
	})
}

// isFullFor reports whether keys of the given type are known not to fit into the device.
func (l *loader) isFullFor(keyType hsm.KeyType) bool {
	_, fullForAll := l.fullFor[anyKeyType]
	_, fullForType := l.fullFor[keyType]
	return fullForAll || fullForType
}

// carryFullObservations keeps the observations of a full device valid across a load that evicted
// nothing. Such a load advances the slot table's change counter from seqBefore to seqAfter, which
// would expire the observations, although it has freed no capacity.
func (l *loader) carryFullObservations(seqBefore, seqAfter uint64) {
	for keyType, f := range l.fullFor {
		if f.changeSeq == seqBefore {
			l.fullFor[keyType] = fullObservation{f.at, seqAfter}
		}
	}
}

// publishProgress computes a [LoadProgress] and publishes it for [Device.RestoreProgress].
func (l *loader) publishProgress(view *fsm.View) {
	counts := &l.backlog.counts
	p := LoadProgress{
		Failed: counts[backlogFailed],
		// A device that was full counts as full until a run has shown otherwise.
		Room: len(l.fullFor) == 0 && !l.wasFull && counts[backlogClash] == 0,
		At:   l.node.Now(),
	}
	p.Total, p.Unable = CountLiveVersions(view, l.capabilities, l.inputs.kcv)
	// countProven alone could overstate Done, because it may include destroyed versions. So limit it to
	// the number of loadable versions that are not in the backlog.
	notMissing := p.Total - p.Unable - len(l.backlog.positions)
	p.Done = max(0, min(l.device.slots.countProven(), notMissing))
	// A version that this node is still creating must not appear to be missing.
	p.Total -= counts[backlogCommitting]
	l.progress.Store(&p)
	l.progressEraseCount.Store(l.inputs.eraseCount) // lets readers detect an erasure since these figures
}

// recordEvictionGrant adds ref to l.evictionGranted. If that set is at its limit, it is cleared first. This
// does little harm, because a version may evict keys only within newKeyEvictionWindow of its creation.
func (l *loader) recordEvictionGrant(ref fsm.VersionRef) {
	if len(l.evictionGranted) >= maxEvictionGrants {
		clear(l.evictionGranted)
	}
	l.evictionGranted[ref] = true
}

// recordFailure records a failed load, and updates the published list of refused versions if the
// failure affects it.
func (l *loader) recordFailure(ref fsm.VersionRef, f failedLoad) {
	l.failed[ref] = f
	published := l.RefusedVersions()
	isPublished := slices.Contains(published, ref)
	mustAdd := f.refused && !isPublished && len(published) < maxReportedRefusals
	mustRemove := !f.refused && isPublished
	if mustAdd || mustRemove {
		l.publishRefused()
	}
}

// clearFailure removes the record of a failed load, and removes the version from the published list
// of refused versions.
func (l *loader) clearFailure(ref fsm.VersionRef) {
	wasRefused := l.failed[ref].refused
	delete(l.failed, ref)
	if wasRefused && slices.Contains(l.RefusedVersions(), ref) {
		l.publishRefused()
	}
}

// publishRefused publishes up to maxReportedRefusals refused versions for
// [Reconciler.RefusedVersions].
func (l *loader) publishRefused() {
	var refs []fsm.VersionRef
	for ref, f := range l.failed {
		if !f.refused {
			continue
		}
		refs = append(refs, ref)
		if len(refs) == maxReportedRefusals {
			break
		}
	}
	l.refused.Store(&refs)
}

// retryStorageFailures is called after a successful load, which suggests that the device's storage
// works. It requeues the versions that failed because of the storage, so that they need not wait
// for failedLoadRetryDelay.
func (l *loader) retryStorageFailures(view *fsm.View) {
	if l.storageFailedAt.IsZero() {
		return
	}
	l.storageFailedAt = time.Time{}
	for ref, f := range l.failed {
		if f.storageFailure {
			l.clearFailure(ref)
			l.reconcileRef(view, ref, false /* isNew */)
		}
	}
}
