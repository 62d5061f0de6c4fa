package device

import (
	"iter"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

const (
	// fullCompareInterval is how often all versions are compared with the device although only some have changed.
	fullCompareInterval = 6 * time.Hour
	// maxTouched bounds the versions of a touched.
	maxTouched = 1 << 16
	// newKeyEvictionWindow is how long after its creation a key may have others evicted, so that as many
	// devices hold it as its policy wants.
	newKeyEvictionWindow = 10 * time.Minute
)

// touchedSet are the versions that have entered or left the table of slots.
type touchedSet struct {
	refs map[fsm.VersionRef]bool
	all  bool // any may have
}

func (t *touchedSet) add(ref fsm.VersionRef) {
	switch {
	case t.all:
	case len(t.refs) >= maxTouched:
		*t = touchedSet{all: true}
	case t.refs == nil:
		t.refs = map[fsm.VersionRef]bool{ref: true}
	default:
		t.refs[ref] = true
	}
}

// touchLocked tells the reconciler that the presence of a version may have changed. With mu held.
func (s *SlotTable) touchLocked(ref fsm.VersionRef) {
	s.touched.add(ref)
	wakeTask(s.device.reconciler.wakeLoader)
}

// drainTouched returns what was touched since the last call.
func (s *SlotTable) drainTouched() (t touchedSet) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, s.touched = s.touched, touchedSet{}
	return t
}

// keyPresence says how far a version is in the device.
type keyPresence uint8

const (
	presenceAbsent   keyPresence = iota
	presenceUnproven             // found by its tag
	presenceLoading              // it is being loaded or proven
	presenceProven
)

func (s *SlotTable) presenceOf(ref fsm.VersionRef) keyPresence {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.loaded.get(ref) != nil {
		return presenceProven
	}
	if _, found := s.unproven[ref]; found {
		return presenceUnproven
	}
	if s.pendingLoads[ref] != nil {
		return presenceLoading
	}
	return presenceAbsent
}

// countProven counts the versions that are proven.
func (s *SlotTable) countProven() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.loaded.count()
}

// backlogBasis is what the backlog and this node's coverage depend on for all versions at once.
type backlogBasis struct {
	incarnation, memberAdded, memberEmptied uint64
	defaultCopies                           int
	kcv                                     dkek.KCV // of the device
	eraseCount                              uint64   // of the device
}

func (l *loader) currentBasis(view *fsm.View) (b backlogBasis) {
	b.kcv, b.eraseCount = l.device.kcv(), l.device.eraseCount.Load()
	if cluster, ok := view.Cluster(); ok {
		b.incarnation, b.defaultCopies = cluster.Incarnation, cluster.Policy.CopiesOrDefault()
	}
	if self, ok := view.Member(l.node.ID()); ok {
		b.memberAdded, b.memberEmptied = self.Added, self.Emptied
	}
	return b
}

// updateBacklog brings the backlog up to date with the changes of the state and of the slots, and returns that state.
// It compares all versions only if it does not know which have changed.
func (l *loader) updateBacklog() *fsm.View {
	slots := l.device.slots
	changed, complete := l.membership.State.ChangedVersions()
	l.device.attestations.touch(touchedSet{refs: changed, all: !complete})
	touched := slots.drainTouched()
	view := l.node.View()
	made := 0
	for _, isNew := range changed {
		if isNew {
			made++
		}
	}
	if made > 0 {
		l.deferral.recordCreated(made, l.backlog.counts[backlogDeferred] > 0)
	}
	if now := l.currentBasis(view); !complete || touched.all || now != l.basis || time.Since(l.lastFullCompare) >= fullCompareInterval {
		if now.eraseCount != l.basis.eraseCount { // what failed or did not fit before is tried again
			clear(l.failed)
			clear(l.full)
			l.publishRefused()
		}
		l.basis = now
		l.rebuildBacklog(view, changed)
		return view
	}
	if len(changed) > 0 {
		slots.reclassifyTagged(view)
		if len(matchVersionsAmong(lookupVersionSeq(view, maps.Keys(changed)), slots.untaggedObjects())) > 0 {
			slots.reclassifyUntagged(view)
		}
	}
	for ref := range touched.refs {
		if _, both := changed[ref]; !both {
			l.reconcileRef(view, ref, false)
		}
	}
	for ref, isNew := range changed {
		l.reconcileRef(view, ref, isNew)
	}
	return view
}

// lookupVersionSeq yields those of these versions that a state has.
func lookupVersionSeq(view *fsm.View, refs iter.Seq[fsm.VersionRef]) iter.Seq[*fsm.Version] {
	return func(yield func(*fsm.Version) bool) {
		for ref := range refs {
			if v, ok := view.Version(ref.Key, ref.N); ok && !yield(v) {
				return
			}
		}
	}
}

// rebuildBacklog makes a new backlog. markStartedEmpty has the versions that were made just now.
func (l *loader) rebuildBacklog(view *fsm.View, isNew map[fsm.VersionRef]bool) {
	l.device.slots.reclassifyAll(view)
	former := l.backlog
	l.backlog, l.lastFullCompare, l.capabilities, l.wasFull = newBacklog(), time.Now(), l.device.token.Capabilities(), false
	for v := range view.AllVersions(fsm.VersionRef{}) {
		l.reconcileVersion(view, v, isNew[v.Ref()] || former.hasInState(v.Ref(), backlogDeferred))
	}
	for ref := range l.failed {
		if _, ok := view.Version(ref.Key, ref.N); !ok {
			l.clearFailure(ref)
		}
	}
}

// requeueUpTo compares the versions of a rank whose order is not above last.
func (l *loader) requeueUpTo(view *fsm.View, r backlogState, last int64) {
	for _, ref := range slices.Collect(l.backlog.versionsUpTo(r, last)) {
		l.reconcileRef(view, ref, false)
	}
}

// requeueWaiting compares the versions that have waited for the next run, or for the end of a pause.
func (l *loader) requeueWaiting(view *fsm.View) {
	l.requeueUpTo(view, backlogCommitting, math.MaxInt64)
	l.requeueUpTo(view, backlogAttempted, math.MaxInt64)
	l.requeueUpTo(view, backlogFailed, int64(time.Since(l.startedAt)-failedLoadRetryDelay))
	l.requeueUpTo(view, backlogClash, int64(time.Since(l.startedAt)-failedLoadRetryDelay))
}

func (l *loader) reconcileRef(view *fsm.View, ref fsm.VersionRef, isNew bool) {
	if v, ok := view.Version(ref.Key, ref.N); ok {
		l.reconcileVersion(view, v, isNew || l.backlog.hasInState(ref, backlogDeferred))
	} else {
		l.backlog.remove(ref)
	}
}

// reconcileVersion compares one version with the device, and gives it its place in the backlog. late says that it
// is among the keys that are being made.
func (l *loader) reconcileVersion(view *fsm.View, v *fsm.Version, late bool) {
	ref := v.Ref()
	is := l.device.slots.presenceOf(ref)
	switch {
	case !v.State.Live() && (is == presenceProven || is == presenceUnproven):
		l.device.slots.markDestroyed(ref)
		wakeTask(l.wakeDeleter)
	case v.State.Live() && (is == presenceProven || is == presenceAbsent): // otherwise the proof decides
		l.coverage.recordIfDifferent(view, l.node.ID(), ref, is == presenceProven)
	}
	if !v.State.Live() || is == presenceProven {
		l.backlog.remove(ref)
		l.clearFailure(ref)
		return
	}
	key, ok := view.KeyByID(v.Key)
	if !ok || !l.capabilities.CanHold(key.Type, v.Material.BlobKind) || is != presenceUnproven && v.BlobUnder(l.basis.kcv) == nil {
		l.backlog.remove(ref)
		return
	}
	c, order := backlogClass{backlogNormal, key.Type}, -v.Created // the newest first
	switch f, failed := l.failed[ref]; {
	case l.device.creations.isCommitting(v.Request):
		c.state = backlogCommitting
	case failed && time.Since(f.at) < failedLoadRetryDelay:
		c.state, order = f.backlogState(), int64(f.at.Sub(l.startedAt))
	case l.backlog.hasInState(ref, backlogAttempted) && l.running:
		c.state = backlogAttempted
	case l.needsCopiesUrgently(view, key, v):
		c.state = backlogNeedsCopies
	case is == presenceUnproven:
		c.state = backlogUnproven
	case late && v.Material.Maker != l.node.ID() && !l.mayBlockRekey(view):
		c.state = backlogDeferred
	}
	l.backlog.put(ref, c, order)
}

// mayBlockRekey reports whether a rekey may wait until this device has loaded all keys. If new keys were then left for
// later, it would wait for as long as keys are made.
func (l *loader) mayBlockRekey(view *fsm.View) bool {
	_, replacing := view.FormerSharing()
	return replacing && l.device.IsHardware()
}

// needsCopiesUrgently reports whether a new key may not be acknowledged yet because too few devices hold it.
// Only for such a key does a full device evict another one, and only once. Apart from that, use
// decides which keys the device holds.
func (l *loader) needsCopiesUrgently(view *fsm.View, key *fsm.Key, v *fsm.Version) bool {
	copies := RequiredCopies(view, key)
	if copies < 2 || view.Time()-v.Created > newKeyEvictionWindow.Milliseconds() || len(view.Coverage(v.Key, v.N)) >= copies {
		return false
	}
	return !l.roomMadeFor[v.Ref()]
}

// CountLiveVersions counts the live versions, and those of them that a device with this DKEK cannot load.
func CountLiveVersions(view *fsm.View, c hsm.Capabilities, kcv dkek.KCV) (all, unable int) {
	for class, count := range view.Census() {
		if class.State.Live() {
			if all += count; !c.CanHold(class.Type, class.BlobKind) || !class.Under(kcv) {
				unable += count
			}
		}
	}
	return all, unable
}
