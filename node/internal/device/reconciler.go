package device

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// reconcileEvery is the longest time between two runs of each part of the reconciler.
	reconcileEvery = 30 * time.Second
	// reconcileRetry is the longest time until a part that failed runs again. Most failures are for
	// want of a leader, and there soon is one.
	reconcileRetry = 2 * time.Second
	// minPause is the shortest pause between two runs. After a long run, the pause is
	// pauseFactor times as long as the run, up to maxPause: checking every key must stay a
	// small part of the work while keys are made.
	minPause    = 20 * time.Millisecond
	pauseFactor = 20
	// maxPause is the longest such pause, so that the next run soon follows one that had much
	// to do.
	maxPause = time.Second
	// loadPause is how long a restore pauses after a key if other keys were used meanwhile.
	loadPause = 2 * time.Millisecond
	// failedPause is how long a key that could not be loaded is left alone. storagePause is the
	// pause after the device could not write a key, fullAgain the pause after it had no room for
	// one: attempts wear out a card.
	failedPause  = time.Minute
	storagePause = 2 * time.Second
	fullAgain    = time.Hour
	// shortTime is how long after its creation a key may have others evicted, so that as many
	// devices hold it as its policy wants. maxServed bounds the list of keys that have.
	shortTime = 10 * time.Minute
	maxServed = 10_000
)

// Reconciler makes the device agree with the log. It loads the keys that the device should hold,
// tells the cluster which keys it holds, and deletes what an applied Destroy or Abort names,
// spare copies, and objects that lost against another of their request. It deletes nothing else.
type Reconciler struct {
	node       *local.Node
	device     *Device
	membership *local.Membership // from Start on
	rules      *approval.Rules   // from Start on
	waking     sync.Mutex        // nothing else is locked under it
	wakes      []chan struct{}   // of the parts
	holding    *holdings
	progress   atomic.Pointer[Progress]
	booted     atomic.Bool // a linearizable read was answered since the start

	reconciles chan struct{} // wakes that part
	late       newVersions

	mu     sync.Mutex
	failed map[fsm.VersionRef]failedLoad // loads that failed
	served map[fsm.VersionRef]struct{}   // young keys that room was made for, once

	// Used by reconcile only.
	full  map[hsm.KeyType]fullness // by what did not fit, anyType if nothing does
	stuck time.Time                // when the device last could not write; zero: it can
}

// failedLoad is the last failure to load a key.
type failedLoad struct {
	at      time.Time
	storage bool // the device could not write: the key has nothing to do with it
	refused bool // the device does not take this key
	clash   bool // another key excludes it, and nothing may be evicted for it
}

// fullness is when a device was last found full, and what it held then.
type fullness struct {
	at      time.Time
	content uint64
}

// anyType stands for all types: the device has no slot left, so smaller keys do not fit either.
const anyType hsm.KeyType = ""

func newReconciler(d *Device) *Reconciler {
	r := &Reconciler{
		node: d.node, device: d, holding: newHoldings(), failed: make(map[fsm.VersionRef]failedLoad),
		served: make(map[fsm.VersionRef]struct{}), full: make(map[hsm.KeyType]fullness),
	}
	r.progress.Store(&Progress{})
	return r
}

// Start begins the work. rules say which keys must not be destroyed without approvals.
func (r *Reconciler) Start(m *local.Membership, rules *approval.Rules) {
	r.membership, r.rules = m, rules
	r.reconciles = r.part("reconcile", r.reconcile, fsm.TableVersions, fsm.TableSharings, fsm.TableCoverage, fsm.TableMembers)
	r.part("sweep", r.sweep, fsm.TableAborts)
	r.part("destroy", r.destroyDue, fsm.TableVersions)
	r.part("tombstones", r.deleteDestroyed, fsm.TableTombstones)
	r.part("weak keys", r.markWeak, fsm.TableKeys, fsm.TableVersions, fsm.TableMembers, fsm.TableCluster)
	r.part("new keys", r.lookAtNew, fsm.TableKeys)
	r.node.Run(r.cover)
}

// part calls look whenever something may have changed, or the channel that it returns gets a value.
// A call that fails is tried again.
func (r *Reconciler) part(name string, look func(context.Context) (time.Duration, error), tables ...fsm.Table) chan struct{} {
	changed := r.membership.State.Watch(tables...)
	wakes := make(chan struct{}, 1)
	r.waking.Lock()
	r.wakes = append(r.wakes, wakes)
	r.waking.Unlock()
	r.node.Run(func(ctx context.Context) {
		timer := time.NewTimer(wait.AtOnce)
		defer timer.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-timer.C:
			case <-changed:
			case <-wakes:
			}
			began := time.Now()
			again, err := look(ctx)
			if err != nil && ctx.Err() == nil {
				r.node.Logger().Info("upkeep: not done yet", "part", name, "reason", err)
			}
			if !wait.Sleep(ctx, min(max(minPause, pauseFactor*time.Since(began)), maxPause)) {
				return
			}
			if again <= 0 || again > reconcileEvery {
				again = reconcileEvery
			}
			if err != nil {
				again = min(again, reconcileRetry)
			}
			timer.Reset(again)
		}
	})
	return wakes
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

// Progress says how many of the keys that it should hold a device has.
type Progress struct {
	Total  int // live versions in the cluster
	Done   int // in the device, proven since the start
	Failed int // that could not be loaded or proven; each is tried again
	Unable int // of a type or wrapping that the device does not support: others are used for these
	Room   bool
	At     time.Time
}

// missing is a version that the device does not hold, proven.
type missing struct {
	version *fsm.Version
	short   bool // its maker waits for more devices to hold it: room is made for it
	found   bool // an object of it is there, not proven yet
	late    bool // it was not loaded earlier because keys were made: see newVersions
}

// reconcile loads the keys that the device should hold, while there is room. First come objects
// that are in the device and only need a proof, then keys that too few devices hold, then the
// newest keys.
func (r *Reconciler) reconcile(ctx context.Context) (time.Duration, error) {
	d := r.device
	if err := d.Usable(); err != nil {
		r.forgetCoverage(ctx)
		return 0, nil // the reconciler is woken when the device can be used
	}
	if err := d.slots.Open(ctx); err != nil {
		return time.Second, err
	}
	later := d.slots.compareSymmetric(ctx)
	late, since := r.late.take()
	list, progress := r.lacking(late)
	var again []fsm.VersionRef // of late, because keys are made once more
	defer func() { r.late.putBack(again, since) }()
	r.stillFull(d.slots.changed())
	progress.Room = progress.Room && len(r.full) == 0
	r.report(progress)
	if left := storagePause - time.Since(r.stuck); left > 0 {
		return left, nil
	}
	for i, m := range list {
		if ctx.Err() != nil {
			return 0, ctx.Err()
		}
		if m.late && !m.short && r.late.mustWait(since) {
			again = append(again, m.version.Ref())
			progress.Total--
			r.report(progress)
			continue
		}
		key, ok := r.node.View().KeyByID(m.version.Key)
		if !ok || r.isFull(key.Type) && !m.found && !m.short {
			continue
		}
		uses, content := d.slots.clock.Load(), d.slots.changed()
		held, err := d.slots.Acquire(ctx, key, m.version, m.short)
		switch {
		case err == nil:
			d.slots.Release(held)
			progress.Done++
			r.canWrite()
			if m.short {
				r.serve(m.version.Ref())
			}
			uses++ // this load counts as a use too
		case errors.Is(err, errDeviceFull), errors.Is(err, hsm.ErrFull):
			what := key.Type
			if errors.Is(err, errDeviceFull) {
				what = anyType
			}
			r.full[what] = fullness{time.Now(), content}
			progress.Room = false
		case isClash(err): // a use of this key evicts the other one
			r.note(m.version.Ref(), failedLoad{at: time.Now(), clash: true})
			progress.Room = false
		case ctx.Err() == nil:
			progress.Failed++
			r.loadFailed(m.version.Ref(), err)
		}
		if errors.Is(err, hsm.ErrStorage) {
			r.stuck = time.Now()
			r.report(progress)
			return storagePause, nil // other keys would fail too
		}
		if !m.short {
			r.loadedInto(content, d.slots.changed())
		}
		progress.At = r.node.Now()
		r.report(progress)
		if d.slots.clock.Load() > uses && i+1 < len(list) && !wait.Sleep(ctx, loadPause) {
			return 0, ctx.Err()
		}
		if d.Usable() != nil {
			return time.Second, nil
		}
	}
	next := r.due()
	if later {
		next = reconcileRetry
	}
	if len(again) > 0 {
		next = createsPause
	}
	return next, r.dropSpares(ctx)
}

// due returns how long it takes until the next failed load may be tried again; 0 if none failed.
func (r *Reconciler) due() (left time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range r.failed {
		if pause := max(failedPause-time.Since(f.at), minPause); left == 0 || pause < left {
			left = pause
		}
	}
	return left
}

// stillFull forgets that the device was full, if what it holds has changed since or the finding
// is older than fullAgain.
func (r *Reconciler) stillFull(content uint64) {
	maps.DeleteFunc(r.full, func(_ hsm.KeyType, f fullness) bool {
		return f.content != content || time.Since(f.at) >= fullAgain
	})
}

// isFull tells whether keys of a type are known not to fit.
func (r *Reconciler) isFull(keyType hsm.KeyType) bool {
	_, nothing := r.full[anyType]
	_, this := r.full[keyType]
	return nothing || this
}

// loadedInto is called after a try to load a key for which nothing was evicted. What did not fit
// before does not fit now, so it keeps the findings of a full device valid for what the device
// holds now.
func (r *Reconciler) loadedInto(before, now uint64) {
	for what, f := range r.full {
		if f.content == before {
			r.full[what] = fullness{f.at, now}
		}
	}
}

// report publishes a copy of the progress.
func (r *Reconciler) report(progress Progress) { r.progress.Store(&progress) }

// serve remembers that room was made for a key. A full list is emptied first: old entries have no
// effect.
func (r *Reconciler) serve(ref fsm.VersionRef) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.served) >= maxServed {
		clear(r.served)
	}
	r.served[ref] = struct{}{}
}

func (r *Reconciler) loadFailed(ref fsm.VersionRef, err error) {
	var refused *fsm.Error
	if errors.As(err, &refused) {
		return // destroyed meanwhile
	}
	r.node.Logger().Warn("upkeep: a key was not restored", "key", ref.Key, "version", ref.N, "reason", err)
	r.note(ref, failedLoad{at: time.Now(), storage: errors.Is(err, hsm.ErrStorage), refused: RefusesKey(err)})
}

func (r *Reconciler) note(ref fsm.VersionRef, f failedLoad) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failed[ref] = f
}

// maxRefused is how many refused keys a node names to the others.
const maxRefused = 100

// Refused returns versions that the device refused when they were last loaded.
func (r *Reconciler) Refused() (refs []fsm.VersionRef) {
	view := r.node.View()
	r.mu.Lock()
	defer r.mu.Unlock()
	for ref, f := range r.failed {
		if v, ok := view.Version(ref.Key, ref.N); f.refused && ok && v.State.Live() && len(refs) < maxRefused {
			refs = append(refs, ref)
		}
	}
	return refs
}

// canWrite is called when the device has written a key. If it could not write before, the keys
// that failed for that reason are tried again.
func (r *Reconciler) canWrite() {
	if r.stuck.IsZero() {
		return
	}
	r.stuck = time.Time{}
	r.mu.Lock()
	maps.DeleteFunc(r.failed, func(_ fsm.VersionRef, f failedLoad) bool { return f.storage })
	r.mu.Unlock()
	r.WakeUp()
}

// lacking returns the live versions that the device does not hold and that may be loaded now, in
// the order in which to load them. late are those that were not loaded earlier.
func (r *Reconciler) lacking(late map[fsm.VersionRef]bool) ([]missing, Progress) {
	d, view := r.device, r.node.View()
	d.slots.recognise(view)
	capabilities := d.token.Capabilities()
	progress := Progress{Room: true, At: r.node.Now()}
	var list []missing
	r.mu.Lock()
	defer r.mu.Unlock()
	for v := range view.AllVersions(fsm.VersionRef{}) {
		if !v.State.Live() {
			continue
		}
		ref := v.Ref()
		held, found := d.slots.holds(ref)
		r.holding.compare(view, r.node.ID(), ref, held)
		if !held && (r.device.creations.isArriving(v.Request) || r.late.waits(ref)) {
			continue
		}
		progress.Total++
		if held {
			progress.Done++
			delete(r.failed, ref)
			continue
		}
		if f, ok := r.failed[ref]; ok && time.Since(f.at) < failedPause {
			if f.clash {
				progress.Room = false
			} else {
				progress.Failed++
			}
			continue
		}
		key, ok := view.KeyByID(v.Key)
		if !ok || !capabilities.CanHold(key.Type, v.Material.BlobKind) {
			progress.Unable++
			continue
		}
		list = append(list, missing{version: v, found: found, short: r.short(view, key, v), late: late[ref]})
	}
	slices.SortStableFunc(list, func(a, b missing) int {
		switch {
		case a.found != b.found:
			return boolOrder(a.found)
		case a.short != b.short:
			return boolOrder(a.short)
		}
		return int(min(max(b.version.Created-a.version.Created, -1), 1))
	})
	return list, progress
}

// short reports whether a new key may not be acknowledged yet because too few devices hold it.
// Only for such a key does a full device evict another one, and only once. Apart from that, use
// decides which keys the device holds.
func (r *Reconciler) short(view *fsm.View, key *fsm.Key, v *fsm.Version) bool {
	copies := CopiesOf(view, key)
	if copies < 2 || view.Time()-v.Created > shortTime.Milliseconds() || len(view.Coverage(v.Key, v.N)) >= copies {
		return false
	}
	_, served := r.served[v.Ref()]
	return !served
}

func boolOrder(first bool) int {
	if first {
		return -1
	}
	return 1
}

// holds reports whether a version is in the device: proven, or found by its tag.
func (s *Slots) holds(ref fsm.VersionRef) (held, found bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found = s.found[ref]
	return s.held[ref] != nil, found
}

// dropSpares deletes second objects of keys, such as an interrupted proof leaves behind. Each is
// proven first: an object that is not the key may not be deleted here.
func (r *Reconciler) dropSpares(ctx context.Context) error {
	var errs []error
	for _, c := range r.device.slots.claimSpares() { // each slot is taken and must be released
		errs = append(errs, r.dropSpare(ctx, c))
	}
	return errors.Join(errs...)
}

// dropSpare deletes one spare. The caller has taken its slot.
func (r *Reconciler) dropSpare(ctx context.Context, c SlotContent) error {
	d := r.device
	view := r.node.View()
	version, ok := view.Version(c.ref.Key, c.ref.N)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(c.ref.Key)
	}
	if !ok || !version.State.Live() {
		d.slots.leave(c.Object.Slot)
		return nil
	}
	public, err := PublicOf(version)
	if err == nil {
		err = d.Prove(ctx, c.Object.Slot, key, version, public)
	}
	switch {
	case err == nil:
		r.node.Logger().Info("upkeep: deleting a second copy of a key from one of the node's own slots",
			"slot", c.Object.Slot, "key", key.Name, "version", version.N)
		d.slots.Discard(ctx, c.Object.Slot)
		return nil
	case errors.Is(err, ErrWrongKey):
		d.slots.lostTo(version, c.Object.Slot, c.Tag)
		return nil
	}
	d.slots.leave(c.Object.Slot)
	return err
}

// claimSpares takes the slots of the spares whose key has a proven residence.
func (s *Slots) claimSpares() []SlotContent {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spares []SlotContent
	for slot, c := range s.content {
		if c.use == slotSpare && s.held[c.ref] != nil {
			spares = append(spares, *c)
			s.set(slot, SlotContent{use: slotTaken, Tag: c.Tag})
		}
	}
	return spares
}
