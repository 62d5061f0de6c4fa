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
	// busyLoadDelay is how long a restore pauses after a key if other keys were used meanwhile.
	busyLoadDelay = 2 * time.Millisecond
	// failedLoadRetryDelay is how long a key that could not be loaded is left alone. storageRetryDelay is the
	// pause after the device could not write a key, fullRetryDelay the pause after it had no room for
	// one: attempts wear out a card.
	failedLoadRetryDelay = time.Minute
	storageRetryDelay    = 2 * time.Second
	fullRetryDelay       = time.Hour
	// maxRoomMadeFor bounds the list of keys for which others were evicted.
	maxRoomMadeFor = 10_000
	// maxReportedRefusals is how many refused keys a node names to the others.
	maxReportedRefusals = 100
)

// loader is the part of the reconciler that loads keys. Only one goroutine uses it.
type loader struct {
	*Reconciler
	startedAt time.Time // orders of failures count from here

	backlog         backlog
	basis           backlogBasis
	capabilities    hsm.Capabilities
	lastFullCompare time.Time
	deferral        loadDeferral
	running         bool // it is loading

	failed          map[fsm.VersionRef]failedLoad   // loads that failed
	roomMadeFor     map[fsm.VersionRef]bool         // young keys that room was made for, once
	full            map[hsm.KeyType]fullObservation // by what did not fit, anyKeyType if nothing does
	wasFull         bool                            // at the beginning of this run
	storageFailedAt time.Time                       // when the device last could not write; zero: it can
}

func newLoader(r *Reconciler) loader {
	return loader{
		Reconciler: r, startedAt: time.Now(), backlog: newBacklog(), failed: make(map[fsm.VersionRef]failedLoad),
		roomMadeFor: make(map[fsm.VersionRef]bool), full: make(map[hsm.KeyType]fullObservation),
	}
}

// failedLoad is the last failure to load a key.
type failedLoad struct {
	at             time.Time
	storageFailure bool // the device could not write: the key has nothing to do with it
	refused        bool // the device does not take this key
	clash          bool // another key excludes it, and nothing may be evicted for it
}

func (f failedLoad) backlogState() backlogState {
	if f.clash {
		return backlogClash
	}
	return backlogFailed
}

// fullObservation is when a device was last found full, and what it held then.
type fullObservation struct {
	at        time.Time
	changeSeq uint64
}

// anyKeyType stands for all types: the device has no slot left, so smaller keys do not fit either.
const anyKeyType hsm.KeyType = ""

// LoadProgress says how many of the keys that it should hold a device has.
type LoadProgress struct {
	Total  int // live versions in the cluster
	Done   int // in the device, proven since the start
	Failed int // that could not be loaded or proven; each is tried again
	Unable int // of a type or wrapping that the device does not support, or under another DKEK: others are used for these
	Room   bool
	At     time.Time
}

// reconcile loads the keys that the device should hold, while there is room.
func (l *loader) reconcile(ctx context.Context) (time.Duration, error) {
	d := l.device
	if err := d.CheckUsable(); err != nil {
		l.resetCoverageIfBlank(ctx)
		return 0, nil // the reconciler is woken when the device can be used
	}
	if err := d.slots.ScanIfNeeded(ctx); err != nil {
		return time.Second, err
	}
	later := d.slots.identifySymmetricKeys(ctx)
	l.wasFull = len(l.full) > 0
	l.expireFullObservations(d.slots.currentChangeSeq())
	view := l.updateBacklog()
	l.requeueWaiting(view)
	l.publishProgress(view)
	if left := storageRetryDelay - time.Since(l.storageFailedAt); left > 0 {
		return left, nil
	}
	if pause, err := l.loadBacklog(ctx, view); pause > 0 || err != nil {
		return pause, err
	}
	next := l.nextRunDelay()
	if later {
		next = min(next, reconcileRetryDelay)
	}
	return next, l.deleteSpares(ctx)
}

// loadBacklog loads what may be loaded now. It returns a pause if the device cannot go on.
func (l *loader) loadBacklog(ctx context.Context, view *fsm.View) (time.Duration, error) {
	d := l.device
	l.running = true
	defer func() {
		l.running, l.wasFull = false, false
		l.coverage.onlyDeferredLoads.Store(false)
		l.publishProgress(view)
	}()
	for busy, late := false, true; ; {
		ref, c, ok := l.nextToLoad()
		if !ok {
			return 0, nil
		}
		late = late && c.state == backlogDeferred
		l.coverage.onlyDeferredLoads.Store(late)
		if busy && !wait.Sleep(ctx, busyLoadDelay) || ctx.Err() != nil {
			return 0, ctx.Err()
		}
		uses := d.slots.lruClock.Load()
		err := l.loadVersion(ctx, view, ref, c)
		if err == nil {
			uses++ // this load counts as a use too
		}
		busy = d.slots.lruClock.Load() > uses
		if errors.Is(err, hsm.ErrStorage) {
			l.storageFailedAt = time.Now()
			return storageRetryDelay, nil // other keys would fail too
		}
		if d.CheckUsable() != nil || !d.slots.isValid() {
			return time.Second, nil
		}
		view = l.updateBacklog()
		l.publishProgress(view)
	}
}

// nextToLoad returns the version to load: first keys that too few devices hold, then objects that are in the device
// and only need a proof, then the newest keys.
func (l *loader) nextToLoad() (fsm.VersionRef, backlogClass, bool) {
	order := []backlogState{backlogNeedsCopies, backlogUnproven}
	if l.device.slots.countProven() == 0 { // only proven keys can be evicted
		slices.Reverse(order)
	}
	for _, r := range order {
		if item, c, ok := l.backlog.firstMatching(func(c backlogClass) bool { return c.state == r }); ok {
			return item.ref, c, true
		}
	}
	item, c, ok := l.backlog.firstMatching(func(c backlogClass) bool {
		return (c.state == backlogNormal || c.state == backlogDeferred && l.deferral.remaining() == 0) && !l.isFullFor(c.keyType)
	})
	return item.ref, c, ok
}

// loadVersion loads one version of the backlog, and notes the outcome.
func (l *loader) loadVersion(ctx context.Context, view *fsm.View, ref fsm.VersionRef, c backlogClass) error {
	slots := l.device.slots
	version, ok := view.Version(ref.Key, ref.N)
	key, hasKey := view.KeyByID(ref.Key)
	if !ok || !hasKey {
		l.backlog.remove(ref)
		return nil
	}
	short, content := c.state == backlogNeedsCopies && l.needsCopiesUrgently(view, key, version), slots.currentChangeSeq()
	held, err := slots.AcquireKey(ctx, key, version, short)
	var destroyed *fsm.Error
	full := errors.Is(err, errDeviceFull) || errors.Is(err, hsm.ErrFull)
	switch {
	case err == nil:
		slots.ReleaseKey(held)
		l.retryStorageFailures(view)
		if short {
			l.recordRoomMade(ref)
		}
	case errors.Is(err, errDeviceFull):
		l.full[anyKeyType] = fullObservation{time.Now(), content}
	case full:
		l.full[key.Type] = fullObservation{time.Now(), content}
	case isClashError(err): // a use of this key evicts the other one
		l.recordFailure(ref, failedLoad{at: time.Now(), clash: true})
	case errors.Is(err, errProvisioning), errors.Is(err, ErrDeviceBlank): // it is loaded when the device has a DKEK again
	case ctx.Err() == nil && !errors.As(err, &destroyed):
		l.node.Logger().Warn("upkeep: a key was not restored", "key", ref.Key, "version", ref.N, "reason", err)
		l.recordFailure(ref, failedLoad{at: time.Now(), storageFailure: errors.Is(err, hsm.ErrStorage), refused: IsKeyRejected(err)})
	}
	if !short {
		l.carryFullObservations(content, slots.currentChangeSeq())
	}
	if !full || c.state == backlogNeedsCopies || c.state == backlogUnproven { // otherwise it keeps its place until there is room
		l.backlog.put(ref, backlogClass{backlogAttempted, key.Type}, 0)
		l.reconcileVersion(view, version, false)
	}
	return err
}

// nextRunDelay returns how long it takes until a version may be loaded that may not be now.
func (l *loader) nextRunDelay() time.Duration {
	next := reconcileInterval
	if item, _, ok := l.backlog.firstMatching(func(c backlogClass) bool { return c.state == backlogFailed || c.state == backlogClash }); ok {
		next = min(next, time.Duration(item.sortKey)+failedLoadRetryDelay-time.Since(l.startedAt))
	}
	if left := l.deferral.remaining(); left > 0 && l.backlog.counts[backlogDeferred] > 0 {
		next = min(next, left)
	}
	if l.backlog.counts[backlogCommitting] > 0 {
		next = min(next, creationQuietPeriod)
	}
	return max(next, minTaskDelay)
}

// expireFullObservations forgets that the device was full, if what it holds has changed since or the finding
// is older than fullRetryDelay.
func (l *loader) expireFullObservations(content uint64) {
	maps.DeleteFunc(l.full, func(_ hsm.KeyType, f fullObservation) bool {
		return f.changeSeq != content || time.Since(f.at) >= fullRetryDelay
	})
}

// isFullFor tells whether keys of a type are known not to fit.
func (l *loader) isFullFor(keyType hsm.KeyType) bool {
	_, nothing := l.full[anyKeyType]
	_, this := l.full[keyType]
	return nothing || this
}

// carryFullObservations is called after a try to load a key for which nothing was evicted. What did not fit
// before does not fit now, so it keeps the findings of a full device valid for what the device
// holds now.
func (l *loader) carryFullObservations(before, now uint64) {
	for what, f := range l.full {
		if f.changeSeq == before {
			l.full[what] = fullObservation{f.at, now}
		}
	}
}

// publishProgress publishes the progress. A device that was full counts as full until a run has shown otherwise.
func (l *loader) publishProgress(view *fsm.View) {
	counts := &l.backlog.counts
	p := LoadProgress{Failed: counts[backlogFailed], Room: len(l.full) == 0 && !l.wasFull && counts[backlogClash] == 0, At: l.node.Now()}
	p.Total, p.Unable = CountLiveVersions(view, l.capabilities, l.basis.kcv)
	p.Done = max(0, min(l.device.slots.countProven(), p.Total-p.Unable-len(l.backlog.positions)))
	p.Total -= counts[backlogCommitting]
	l.progress.Store(&p)
	l.progressEraseCount.Store(l.basis.eraseCount)
}

// recordRoomMade remembers that room was made for a key. A full list is emptied first: old entries have no
// effect.
func (l *loader) recordRoomMade(ref fsm.VersionRef) {
	if len(l.roomMadeFor) >= maxRoomMadeFor {
		clear(l.roomMadeFor)
	}
	l.roomMadeFor[ref] = true
}

func (l *loader) recordFailure(ref fsm.VersionRef, f failedLoad) {
	l.failed[ref] = f
	if named := slices.Contains(l.RefusedVersions(), ref); named != f.refused && (named || len(l.RefusedVersions()) < maxReportedRefusals) {
		l.publishRefused()
	}
}

func (l *loader) clearFailure(ref fsm.VersionRef) {
	refused := l.failed[ref].refused
	if delete(l.failed, ref); refused && slices.Contains(l.RefusedVersions(), ref) {
		l.publishRefused()
	}
}

func (l *loader) publishRefused() {
	var refs []fsm.VersionRef
	for ref, f := range l.failed {
		if f.refused {
			if refs = append(refs, ref); len(refs) == maxReportedRefusals {
				break
			}
		}
	}
	l.refused.Store(&refs)
}

// retryStorageFailures is called when the device has written a key. If it could not write before, the keys
// that failed for that reason are tried again.
func (l *loader) retryStorageFailures(view *fsm.View) {
	if l.storageFailedAt.IsZero() {
		return
	}
	l.storageFailedAt = time.Time{}
	for ref, f := range l.failed {
		if f.storageFailure {
			l.clearFailure(ref)
			l.reconcileRef(view, ref, false)
		}
	}
}
