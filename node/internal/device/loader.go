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
	// loadPause is how long a restore pauses after a key if other keys were used meanwhile.
	loadPause = 2 * time.Millisecond
	// failedPause is how long a key that could not be loaded is left alone. storagePause is the
	// pause after the device could not write a key, fullAgain the pause after it had no room for
	// one: attempts wear out a card.
	failedPause  = time.Minute
	storagePause = 2 * time.Second
	fullAgain    = time.Hour
	// maxServed bounds the list of keys for which others were evicted.
	maxServed = 10_000
	// maxRefused is how many refused keys a node names to the others.
	maxRefused = 100
)

// loader is the part of the reconciler that loads keys. Only one goroutine uses it.
type loader struct {
	*Reconciler
	began time.Time // orders of failures count from here

	backlog      backlog
	basis        basis
	capabilities hsm.Capabilities
	comparedAll  time.Time
	late         newKeys
	running      bool // it is loading

	failed  map[fsm.VersionRef]failedLoad // loads that failed
	served  map[fsm.VersionRef]bool       // young keys that room was made for, once
	full    map[hsm.KeyType]fullness      // by what did not fit, anyType if nothing does
	wasFull bool                          // at the beginning of this run
	stuck   time.Time                     // when the device last could not write; zero: it can
}

func newLoader(r *Reconciler) loader {
	return loader{
		Reconciler: r, began: time.Now(), backlog: newBacklog(), failed: make(map[fsm.VersionRef]failedLoad),
		served: make(map[fsm.VersionRef]bool), full: make(map[hsm.KeyType]fullness),
	}
}

// failedLoad is the last failure to load a key.
type failedLoad struct {
	at      time.Time
	storage bool // the device could not write: the key has nothing to do with it
	refused bool // the device does not take this key
	clash   bool // another key excludes it, and nothing may be evicted for it
}

func (f failedLoad) rank() rank {
	if f.clash {
		return rankClash
	}
	return rankFailed
}

// fullness is when a device was last found full, and what it held then.
type fullness struct {
	at      time.Time
	content uint64
}

// anyType stands for all types: the device has no slot left, so smaller keys do not fit either.
const anyType hsm.KeyType = ""

// Progress says how many of the keys that it should hold a device has.
type Progress struct {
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
	if err := d.Usable(); err != nil {
		l.forgetCoverage(ctx)
		return 0, nil // the reconciler is woken when the device can be used
	}
	if err := d.slots.Open(ctx); err != nil {
		return time.Second, err
	}
	later := d.slots.compareSymmetric(ctx)
	l.wasFull = len(l.full) > 0
	l.stillFull(d.slots.changed())
	view := l.follow()
	l.compareWaiting(view)
	l.report(view)
	if left := storagePause - time.Since(l.stuck); left > 0 {
		return left, nil
	}
	if pause, err := l.loadAll(ctx, view); pause > 0 || err != nil {
		return pause, err
	}
	next := l.due()
	if later {
		next = min(next, reconcileRetry)
	}
	return next, l.dropSpares(ctx)
}

// loadAll loads what may be loaded now. It returns a pause if the device cannot go on.
func (l *loader) loadAll(ctx context.Context, view *fsm.View) (time.Duration, error) {
	d := l.device
	l.running = true
	defer func() {
		l.running, l.wasFull = false, false
		l.holding.late.Store(false)
		l.report(view)
	}()
	for busy, late := false, true; ; {
		ref, c, ok := l.next()
		if !ok {
			return 0, nil
		}
		late = late && c.rank == rankLate
		l.holding.late.Store(late)
		if busy && !wait.Sleep(ctx, loadPause) || ctx.Err() != nil {
			return 0, ctx.Err()
		}
		uses := d.slots.clock.Load()
		err := l.load(ctx, view, ref, c)
		if err == nil {
			uses++ // this load counts as a use too
		}
		busy = d.slots.clock.Load() > uses
		if errors.Is(err, hsm.ErrStorage) {
			l.stuck = time.Now()
			return storagePause, nil // other keys would fail too
		}
		if d.Usable() != nil || !d.slots.isListed() {
			return time.Second, nil
		}
		view = l.follow()
		l.report(view)
	}
}

// next returns the version to load: first keys that too few devices hold, then objects that are in the device
// and only need a proof, then the newest keys.
func (l *loader) next() (fsm.VersionRef, class, bool) {
	order := []rank{rankShort, rankFound}
	if l.device.slots.countProven() == 0 { // only proven keys can be evicted
		slices.Reverse(order)
	}
	for _, r := range order {
		if item, c, ok := l.backlog.first(func(c class) bool { return c.rank == r }); ok {
			return item.ref, c, true
		}
	}
	item, c, ok := l.backlog.first(func(c class) bool {
		return (c.rank == rankPlain || c.rank == rankLate && l.late.left() == 0) && !l.isFull(c.keyType)
	})
	return item.ref, c, ok
}

// load loads one version of the backlog, and notes the outcome.
func (l *loader) load(ctx context.Context, view *fsm.View, ref fsm.VersionRef, c class) error {
	slots := l.device.slots
	version, ok := view.Version(ref.Key, ref.N)
	key, hasKey := view.KeyByID(ref.Key)
	if !ok || !hasKey {
		l.backlog.remove(ref)
		return nil
	}
	short, content := c.rank == rankShort && l.isShort(view, key, version), slots.changed()
	held, err := slots.Acquire(ctx, key, version, short)
	var destroyed *fsm.Error
	full := errors.Is(err, errDeviceFull) || errors.Is(err, hsm.ErrFull)
	switch {
	case err == nil:
		slots.Release(held)
		l.canWrite(view)
		if short {
			l.serve(ref)
		}
	case errors.Is(err, errDeviceFull):
		l.full[anyType] = fullness{time.Now(), content}
	case full:
		l.full[key.Type] = fullness{time.Now(), content}
	case isClash(err): // a use of this key evicts the other one
		l.noteFailure(ref, failedLoad{at: time.Now(), clash: true})
	case errors.Is(err, errFilling), errors.Is(err, ErrDeviceBlank): // it is loaded when the device has a DKEK again
	case ctx.Err() == nil && !errors.As(err, &destroyed):
		l.node.Logger().Warn("upkeep: a key was not restored", "key", ref.Key, "version", ref.N, "reason", err)
		l.noteFailure(ref, failedLoad{at: time.Now(), storage: errors.Is(err, hsm.ErrStorage), refused: RefusesKey(err)})
	}
	if !short {
		l.loadedInto(content, slots.changed())
	}
	if !full || c.rank == rankShort || c.rank == rankFound { // otherwise it keeps its place until there is room
		l.backlog.put(ref, class{rankTried, key.Type}, 0)
		l.compare(view, version, false)
	}
	return err
}

// due returns how long it takes until a version may be loaded that may not be now.
func (l *loader) due() time.Duration {
	next := reconcileEvery
	if item, _, ok := l.backlog.first(func(c class) bool { return c.rank == rankFailed || c.rank == rankClash }); ok {
		next = min(next, time.Duration(item.order)+failedPause-time.Since(l.began))
	}
	if left := l.late.left(); left > 0 && l.backlog.counts[rankLate] > 0 {
		next = min(next, left)
	}
	if l.backlog.counts[rankArriving] > 0 {
		next = min(next, createsPause)
	}
	return max(next, minPause)
}

// stillFull forgets that the device was full, if what it holds has changed since or the finding
// is older than fullAgain.
func (l *loader) stillFull(content uint64) {
	maps.DeleteFunc(l.full, func(_ hsm.KeyType, f fullness) bool {
		return f.content != content || time.Since(f.at) >= fullAgain
	})
}

// isFull tells whether keys of a type are known not to fit.
func (l *loader) isFull(keyType hsm.KeyType) bool {
	_, nothing := l.full[anyType]
	_, this := l.full[keyType]
	return nothing || this
}

// loadedInto is called after a try to load a key for which nothing was evicted. What did not fit
// before does not fit now, so it keeps the findings of a full device valid for what the device
// holds now.
func (l *loader) loadedInto(before, now uint64) {
	for what, f := range l.full {
		if f.content == before {
			l.full[what] = fullness{f.at, now}
		}
	}
}

// report publishes the progress. A device that was full counts as full until a run has shown otherwise.
func (l *loader) report(view *fsm.View) {
	counts := &l.backlog.counts
	p := Progress{Failed: counts[rankFailed], Room: len(l.full) == 0 && !l.wasFull && counts[rankClash] == 0, At: l.node.Now()}
	p.Total, p.Unable = CountLive(view, l.capabilities, l.basis.kcv)
	p.Done = max(0, min(l.device.slots.countProven(), p.Total-p.Unable-len(l.backlog.places)))
	p.Total -= counts[rankArriving]
	l.progress.Store(&p)
	l.progressOf.Store(l.basis.erasures)
}

// serve remembers that room was made for a key. A full list is emptied first: old entries have no
// effect.
func (l *loader) serve(ref fsm.VersionRef) {
	if len(l.served) >= maxServed {
		clear(l.served)
	}
	l.served[ref] = true
}

func (l *loader) noteFailure(ref fsm.VersionRef, f failedLoad) {
	l.failed[ref] = f
	if named := slices.Contains(l.Refused(), ref); named != f.refused && (named || len(l.Refused()) < maxRefused) {
		l.publishRefused()
	}
}

func (l *loader) forgetFailure(ref fsm.VersionRef) {
	refused := l.failed[ref].refused
	if delete(l.failed, ref); refused && slices.Contains(l.Refused(), ref) {
		l.publishRefused()
	}
}

func (l *loader) publishRefused() {
	var refs []fsm.VersionRef
	for ref, f := range l.failed {
		if f.refused {
			if refs = append(refs, ref); len(refs) == maxRefused {
				break
			}
		}
	}
	l.refused.Store(&refs)
}

// canWrite is called when the device has written a key. If it could not write before, the keys
// that failed for that reason are tried again.
func (l *loader) canWrite(view *fsm.View) {
	if l.stuck.IsZero() {
		return
	}
	l.stuck = time.Time{}
	for ref, f := range l.failed {
		if f.storage {
			l.forgetFailure(ref)
			l.compareRef(view, ref, false)
		}
	}
}
