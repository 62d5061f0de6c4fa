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
	// compareAllEvery is how often all versions are compared with the device although only some have changed.
	compareAllEvery = 6 * time.Hour
	// maxTouched bounds the versions of a touched.
	maxTouched = 1 << 16
	// shortTime is how long after its creation a key may have others evicted, so that as many
	// devices hold it as its policy wants.
	shortTime = 10 * time.Minute
)

// touched are the versions that have entered or left the table of slots.
type touched struct {
	refs map[fsm.VersionRef]bool
	all  bool // any may have
}

func (t *touched) add(ref fsm.VersionRef) {
	switch {
	case t.all:
	case len(t.refs) >= maxTouched:
		*t = touched{all: true}
	case t.refs == nil:
		t.refs = map[fsm.VersionRef]bool{ref: true}
	default:
		t.refs[ref] = true
	}
}

// touch tells the reconciler that the presence of a version may have changed. With mu held.
func (s *Slots) touch(ref fsm.VersionRef) {
	s.touched.add(ref)
	wake(s.device.reconciler.loads)
}

// takeTouched returns what was touched since the last call.
func (s *Slots) takeTouched() (t touched) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, s.touched = s.touched, touched{}
	return t
}

// presence says how far a version is in the device.
type presence uint8

const (
	absent   presence = iota
	unproven          // found by its tag
	loading           // it is being loaded or proven
	proven
)

func (s *Slots) presenceOf(ref fsm.VersionRef) presence {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.held.get(ref) != nil {
		return proven
	}
	if _, found := s.found[ref]; found {
		return unproven
	}
	if s.loads[ref] != nil {
		return loading
	}
	return absent
}

// countProven counts the versions that are proven.
func (s *Slots) countProven() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held.count()
}

// basis is what the backlog and this node's coverage depend on for all versions at once.
type basis struct {
	incarnation, added, emptied uint64
	copies                      int
	kcv                         dkek.KCV // of the device
	erasures                    uint64   // of the device
}

func (l *loader) basisOf(view *fsm.View) (b basis) {
	b.kcv, b.erasures = l.device.kcv(), l.device.erasures.Load()
	if cluster, ok := view.Cluster(); ok {
		b.incarnation, b.copies = cluster.Incarnation, cluster.Policy.CopiesOrDefault()
	}
	if self, ok := view.Member(l.node.ID()); ok {
		b.added, b.emptied = self.Added, self.Emptied
	}
	return b
}

// follow brings the backlog up to date with the changes of the state and of the slots, and returns that state.
// It compares all versions only if it does not know which have changed.
func (l *loader) follow() *fsm.View {
	slots := l.device.slots
	changed, complete := l.membership.State.ChangedVersions()
	l.device.attestations.touch(touched{refs: changed, all: !complete})
	touched := slots.takeTouched()
	view := l.node.View()
	made := 0
	for _, isNew := range changed {
		if isNew {
			made++
		}
	}
	if made > 0 {
		l.late.note(made, l.backlog.counts[rankLate] > 0)
	}
	if now := l.basisOf(view); !complete || touched.all || now != l.basis || time.Since(l.comparedAll) >= compareAllEvery {
		if now.erasures != l.basis.erasures { // what failed or did not fit before is tried again
			clear(l.failed)
			clear(l.full)
			l.publishRefused()
		}
		l.basis = now
		l.compareAll(view, changed)
		return view
	}
	if len(changed) > 0 {
		slots.recogniseTagged(view)
		if len(originalsAmong(versionsIn(view, maps.Keys(changed)), slots.untagged())) > 0 {
			slots.recogniseUntagged(view)
		}
	}
	for ref := range touched.refs {
		if _, both := changed[ref]; !both {
			l.compareRef(view, ref, false)
		}
	}
	for ref, isNew := range changed {
		l.compareRef(view, ref, isNew)
	}
	return view
}

// versionsIn yields those of these versions that a state has.
func versionsIn(view *fsm.View, refs iter.Seq[fsm.VersionRef]) iter.Seq[*fsm.Version] {
	return func(yield func(*fsm.Version) bool) {
		for ref := range refs {
			if v, ok := view.Version(ref.Key, ref.N); ok && !yield(v) {
				return
			}
		}
	}
}

// compareAll makes a new backlog. isNew has the versions that were made just now.
func (l *loader) compareAll(view *fsm.View, isNew map[fsm.VersionRef]bool) {
	l.device.slots.recognise(view)
	former := l.backlog
	l.backlog, l.comparedAll, l.capabilities, l.wasFull = newBacklog(), time.Now(), l.device.token.Capabilities(), false
	for v := range view.AllVersions(fsm.VersionRef{}) {
		l.compare(view, v, isNew[v.Ref()] || former.has(v.Ref(), rankLate))
	}
	for ref := range l.failed {
		if _, ok := view.Version(ref.Key, ref.N); !ok {
			l.forgetFailure(ref)
		}
	}
}

// compareAgain compares the versions of a rank whose order is not above last.
func (l *loader) compareAgain(view *fsm.View, r rank, last int64) {
	for _, ref := range slices.Collect(l.backlog.upTo(r, last)) {
		l.compareRef(view, ref, false)
	}
}

// compareWaiting compares the versions that have waited for the next run, or for the end of a pause.
func (l *loader) compareWaiting(view *fsm.View) {
	l.compareAgain(view, rankArriving, math.MaxInt64)
	l.compareAgain(view, rankTried, math.MaxInt64)
	l.compareAgain(view, rankFailed, int64(time.Since(l.began)-failedPause))
	l.compareAgain(view, rankClash, int64(time.Since(l.began)-failedPause))
}

func (l *loader) compareRef(view *fsm.View, ref fsm.VersionRef, isNew bool) {
	if v, ok := view.Version(ref.Key, ref.N); ok {
		l.compare(view, v, isNew || l.backlog.has(ref, rankLate))
	} else {
		l.backlog.remove(ref)
	}
}

// compare compares one version with the device, and gives it its place in the backlog. late says that it
// is among the keys that are being made.
func (l *loader) compare(view *fsm.View, v *fsm.Version, late bool) {
	ref := v.Ref()
	is := l.device.slots.presenceOf(ref)
	switch {
	case !v.State.Live() && (is == proven || is == unproven):
		l.device.slots.doom(ref)
		wake(l.deletions)
	case v.State.Live() && (is == proven || is == absent): // otherwise the proof decides
		l.holding.compare(view, l.node.ID(), ref, is == proven)
	}
	if !v.State.Live() || is == proven {
		l.backlog.remove(ref)
		l.forgetFailure(ref)
		return
	}
	key, ok := view.KeyByID(v.Key)
	if !ok || !l.capabilities.CanHold(key.Type, v.Material.BlobKind) || is != unproven && v.BlobUnder(l.basis.kcv) == nil {
		l.backlog.remove(ref)
		return
	}
	c, order := class{rankPlain, key.Type}, -v.Created // the newest first
	switch f, failed := l.failed[ref]; {
	case l.device.creations.isArriving(v.Request):
		c.rank = rankArriving
	case failed && time.Since(f.at) < failedPause:
		c.rank, order = f.rank(), int64(f.at.Sub(l.began))
	case l.backlog.has(ref, rankTried) && l.running:
		c.rank = rankTried
	case l.isShort(view, key, v):
		c.rank = rankShort
	case is == unproven:
		c.rank = rankFound
	case late && v.Material.Maker != l.node.ID() && !l.holdsUpRekey(view):
		c.rank = rankLate
	}
	l.backlog.put(ref, c, order)
}

// holdsUpRekey reports whether a rekey may wait until this device has loaded all keys. If new keys were then left for
// later, it would wait for as long as keys are made.
func (l *loader) holdsUpRekey(view *fsm.View) bool {
	_, replacing := view.FormerSharing()
	return replacing && l.device.IsHardware()
}

// isShort reports whether a new key may not be acknowledged yet because too few devices hold it.
// Only for such a key does a full device evict another one, and only once. Apart from that, use
// decides which keys the device holds.
func (l *loader) isShort(view *fsm.View, key *fsm.Key, v *fsm.Version) bool {
	copies := CopiesOf(view, key)
	if copies < 2 || view.Time()-v.Created > shortTime.Milliseconds() || len(view.Coverage(v.Key, v.N)) >= copies {
		return false
	}
	return !l.served[v.Ref()]
}

// CountLive counts the live versions, and those of them that a device with this DKEK cannot load.
func CountLive(view *fsm.View, c hsm.Capabilities, kcv dkek.KCV) (all, unable int) {
	for class, count := range view.Census() {
		if class.State.Live() {
			if all += count; !c.CanHold(class.Type, class.BlobKind) || !class.Under(kcv) {
				unable += count
			}
		}
	}
	return all, unable
}
