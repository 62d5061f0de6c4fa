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

// This file keeps the [backlog] up to date. The backlog lists the key versions that the [loader], a
// background task, has yet to load into the device.
//
// A cluster can have too many versions to compare them all with the device after every change. The
// replicated state and the [SlotTable], which tracks the device's contents, therefore each record
// which versions have changed ("touched" versions), and the loader normally compares only those.
//
// To reconcile a version is to compare it with the device and update its place in the backlog. A key
// in the device is proven once the device has shown that the object really is that key.
//
// The loader works in runs, each of which loads what it can from the backlog. While other nodes create
// keys in a burst, the loader defers loading those keys, so as not to slow the creations down
// ([loadDeferral]).

const (
	// fullCompareInterval is how often all versions are compared with the device in any case.
	fullCompareInterval = 6 * time.Hour

	// maxTouched is the number of versions that a touchedSet can list individually.
	maxTouched = 1 << 16

	// newKeyEvictionWindow is how long after the creation of a version the loader may evict another
	// key for it, so that the version reaches the number of copies that its key requires.
	newKeyEvictionWindow = 10 * time.Minute
)

// A touchedSet is a set of key versions that have changed and must be examined again. The zero
// value is an empty set.
type touchedSet struct {
	refs map[fsm.VersionRef]bool // only the keys matter
	all  bool                    // any version may have changed, whatever refs contains
}

// add adds a version to the set. A full set degrades to "all", which bounds its memory.
func (t *touchedSet) add(ref fsm.VersionRef) {
	switch {
	case t.all:
		// The version is already included.
	case len(t.refs) >= maxTouched:
		*t = touchedSet{all: true}
	case t.refs == nil:
		t.refs = map[fsm.VersionRef]bool{ref: true}
	default:
		t.refs[ref] = true
	}
}

// touchLocked notifies the loader that a version may have entered or left the device. The caller
// must hold s.mu.
func (s *SlotTable) touchLocked(ref fsm.VersionRef) {
	s.touched.add(ref)
	wakeTask(s.device.reconciler.wakeLoader)
}

// drainTouched returns the versions that were touched since the previous call.
func (s *SlotTable) drainTouched() touchedSet {
	s.mu.Lock()
	defer s.mu.Unlock()
	touched := s.touched
	s.touched = touchedSet{}
	return touched
}

// A keyPresence describes whether a key version is in the device.
type keyPresence uint8

const (
	presenceAbsent   keyPresence = iota // not in the device
	presenceUnproven                    // found in the device, but not yet proven to work
	presenceLoading                     // being loaded or proven
	presenceProven                      // in the device and ready for use
)

// presenceOf returns the presence of a version according to the table. It does not query the device.
func (s *SlotTable) presenceOf(ref fsm.VersionRef) keyPresence {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.loaded.get(ref) != nil {
		return presenceProven
	}
	if _, ok := s.unproven[ref]; ok {
		return presenceUnproven
	}
	if s.pendingLoads[ref] != nil {
		return presenceLoading
	}
	return presenceAbsent
}

// countProven returns the number of proven versions in the device.
func (s *SlotTable) countProven() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.loaded.count()
}

// backlogInputs holds the values that affect all versions at once. If any of them changes, the
// backlog is rebuilt.
type backlogInputs struct {
	// The node reports to the cluster which keys its device holds. If one of these values changes, its
	// earlier reports may no longer count, and the keys have to be reported again.
	incarnation   uint64
	memberAdded   uint64 // log index at which this node joined
	memberEmptied uint64 // log index at which this node last reported a wiped or replaced device

	defaultCopies int      // copies required for a key that does not specify a number
	kcv           dkek.KCV // check value of the device's DKEK
	eraseCount    uint64   // number of attempts to erase the device
	unplugCount   uint64   // see Device.unplugCount
}

// currentInputs returns the backlogInputs for view and the current condition of the device.
func (l *loader) currentInputs(view *fsm.View) (inputs backlogInputs) {
	inputs.kcv = l.device.kcv()
	inputs.eraseCount = l.device.eraseCount.Load()
	inputs.unplugCount = l.device.unplugCount.Load()
	if cluster, ok := view.Cluster(); ok {
		inputs.incarnation = cluster.Incarnation
		inputs.defaultCopies = cluster.Policy.CopiesOrDefault()
	}
	if self, ok := view.Member(l.node.ID()); ok {
		inputs.memberAdded, inputs.memberEmptied = self.Added, self.Emptied
	}
	return inputs
}

// updateBacklog applies the changes in the replicated state and in the slot table to the backlog.
// It returns the view of the state that the backlog now reflects.
func (l *loader) updateBacklog() *fsm.View {
	// changedInState maps each changed version to whether it was newly created. If complete is false, other
	// versions may have changed too. This call consumes the changes, so pass them on to the
	// attestation store, which needs them as well.
	changedInState, complete := l.membership.State.DrainChangedVersions()
	l.device.attestations.touch(touchedSet{refs: changedInState, all: !complete})
	changedInDevice := l.device.slots.drainTouched()
	view := l.node.View() // read last, so that it includes all of these changes

	l.recordNewVersions(changedInState)

	inputs := l.currentInputs(view)
	anyMayHaveChanged := !complete || changedInDevice.all || inputs != l.inputs
	if anyMayHaveChanged || time.Since(l.lastRebuildAt) >= fullCompareInterval {
		if inputs.eraseCount != l.inputs.eraseCount || inputs.unplugCount != l.inputs.unplugCount {
			// The device was erased or replugged, so keys that failed or did not fit deserve another attempt.
			clear(l.failed)
			clear(l.fullFor)
			l.publishRefused() // empties the published list of versions that the device refused to load
		}
		l.inputs = inputs
		l.rebuildBacklog(view, changedInState)
		return view
	}

	if len(changedInState) > 0 {
		l.linkUnmatchedObjects(view, changedInState)
	}
	for ref := range changedInDevice.refs {
		if _, alsoInState := changedInState[ref]; !alsoInState {
			l.reconcileRef(view, ref, false /* isNew */)
		}
	}
	for ref, isNew := range changedInState {
		l.reconcileRef(view, ref, isNew)
	}
	return view
}

// recordNewVersions reports the number of new versions to the [loadDeferral], which uses it to detect a
// burst. changed maps each changed version to whether it is new.
func (l *loader) recordNewVersions(changed map[fsm.VersionRef]bool) {
	created := 0
	for _, isNew := range changed {
		if isNew {
			created++
		}
	}
	if created > 0 {
		hasDeferred := l.backlog.counts[backlogDeferred] > 0
		l.deferral.recordCreated(created, hasDeferred)
	}
}

// linkUnmatchedObjects links objects in the device to the changed versions whose keys they hold. An object
// may have matched no version when the node listed it, for example because the node had not applied that
// version yet. Without the link, the key would be loaded a second time.
//
// Most objects are matched by their tag, in which the node stored the ID of the request that created
// the key. An untagged object is matched by the key itself, such as its public key.
func (l *loader) linkUnmatchedObjects(view *fsm.View, changed map[fsm.VersionRef]bool) {
	slots := l.device.slots
	slots.reclassifyTagged(view)
	// reclassifyUntagged visits every version, so call it only if a changed version matches.
	changedVersions := lookupVersionSeq(view, maps.Keys(changed))
	if matches := matchVersionsAmong(changedVersions, slots.untaggedObjects()); len(matches) > 0 {
		slots.reclassifyUntagged(view)
	}
}

// lookupVersionSeq returns an iterator over the versions that refs identify. It skips those that do
// not exist in view.
func lookupVersionSeq(view *fsm.View, refs iter.Seq[fsm.VersionRef]) iter.Seq[*fsm.Version] {
	return func(yield func(*fsm.Version) bool) {
		for ref := range refs {
			if v, ok := view.Version(ref.Key, ref.N); ok && !yield(v) {
				return
			}
		}
	}
}

// rebuildBacklog replaces the backlog by comparing every version in view with the device. isNew is
// true for the versions that were created since the last update.
func (l *loader) rebuildBacklog(view *fsm.View, isNew map[fsm.VersionRef]bool) {
	l.device.slots.reclassifyAll(view)

	previous := l.backlog
	l.backlog = newBacklog()
	l.lastRebuildAt = time.Now()
	l.capabilities = l.device.token.Capabilities()
	l.wasFull = false // while set, it makes the progress report show the device as full
	for v := range view.AllVersions(fsm.VersionRef{} /* from the start */) {
		mayDefer := isNew[v.Ref()] || previous.hasInState(v.Ref(), backlogDeferred)
		l.reconcileVersion(view, v, mayDefer)
	}

	// Discard the failures of versions that no longer exist.
	for ref := range l.failed {
		if _, ok := view.Version(ref.Key, ref.N); !ok {
			l.clearFailure(ref)
		}
	}
}

// requeueUpTo reconciles the versions in the given state whose sort key is at most maxSortKey.
func (l *loader) requeueUpTo(view *fsm.View, state backlogState, maxSortKey int64) {
	// Collect the versions first, because reconcileRef modifies the backlog.
	for _, ref := range slices.Collect(l.backlog.versionsUpTo(state, maxSortKey)) {
		l.reconcileRef(view, ref, false /* isNew */)
	}
}

// requeueWaiting reconciles the versions that were waiting for the loader's next run, and the
// failed versions whose retry delay has elapsed.
func (l *loader) requeueWaiting(view *fsm.View) {
	const anySortKey = math.MaxInt64
	l.requeueUpTo(view, backlogCommitting, anySortKey) // this node was still creating these
	l.requeueUpTo(view, backlogAttempted, anySortKey)  // tried in an earlier run, but neither loaded nor failed

	// A clash is a conflict with another key in the device that the loader may not evict. For failures and
	// clashes alike, the sort key is the time of the failure, measured from l.startedAt.
	l.requeueUpTo(view, backlogFailed, int64(time.Since(l.startedAt)-failedLoadRetryDelay))
	l.requeueUpTo(view, backlogClash, int64(time.Since(l.startedAt)-failedLoadRetryDelay))
}

// reconcileRef looks up a version and reconciles it, or removes it from the backlog if it does not
// exist. isNew reports whether the version was created since the last update.
func (l *loader) reconcileRef(view *fsm.View, ref fsm.VersionRef, isNew bool) {
	if v, ok := view.Version(ref.Key, ref.N); ok {
		mayDefer := isNew || l.backlog.hasInState(ref, backlogDeferred)
		l.reconcileVersion(view, v, mayDefer)
	} else {
		l.backlog.remove(ref)
	}
}

// reconcileVersion compares one version with the device, and adds it to the backlog, moves it or
// removes it. It also schedules the deletion of a destroyed version, and a correction of the
// coverage, which is the cluster's record of the devices that hold the version.
//
// mayDefer reports whether the version is new or already deferred. Loading such a version can wait
// until a burst of key creations is over.
func (l *loader) reconcileVersion(view *fsm.View, v *fsm.Version, mayDefer bool) {
	ref := v.Ref()
	presence := l.device.slots.presenceOf(ref)
	switch {
	case !v.State.Live() && (presence == presenceProven || presence == presenceUnproven):
		// The version was destroyed, but its key is still in the device.
		l.device.slots.markDestroyed(ref)
		wakeTask(l.wakeDeleter)
	case v.State.Live() && (presence == presenceProven || presence == presenceAbsent):
		// The coverage of an unproven or loading version is left as it is until the proof is done.
		l.coverage.recordIfDifferent(view, l.node.ID(), ref, presence == presenceProven)
	}

	if !v.State.Live() || presence == presenceProven {
		l.backlog.remove(ref)
		l.clearFailure(ref)
		return
	}
	key, ok := view.KeyByID(v.Key)
	if !ok || !l.capabilities.CanHold(key.Type, v.Material.BlobKind) {
		l.backlog.remove(ref)
		return
	}
	if presence != presenceUnproven && v.BlobUnder(l.inputs.kcv) == nil {
		// The version would have to be unwrapped, but it is not wrapped under the device's DKEK.
		l.backlog.remove(ref)
		return
	}
	l.enqueueVersion(view, key, v, presence, mayDefer)
}

// enqueueVersion puts a version that has to be loaded or proven into the backlog, in the state that
// describes what the version is waiting for. Within a state, the lowest sort key comes first.
func (l *loader) enqueueVersion(view *fsm.View, key *fsm.Key, v *fsm.Version, presence keyPresence, mayDefer bool) {
	ref := v.Ref()
	class := backlogClass{state: backlogNormal, keyType: key.Type}
	sortKey := -v.Created // newest first
	failure, hasFailed := l.failed[ref]
	switch {
	case l.device.creations.isCommitting(v.Request):
		// This node is still creating the version, so the key is already in the device.
		class.state = backlogCommitting
	case hasFailed && time.Since(failure.at) < failedLoadRetryDelay:
		class.state = failure.backlogState()
		sortKey = int64(failure.at.Sub(l.startedAt)) // oldest failure first
	case l.backlog.hasInState(ref, backlogAttempted) && l.running:
		// The current run has already tried the version, which must wait for the next run.
		class.state = backlogAttempted
	case l.needsCopiesUrgently(view, key, v):
		class.state = backlogNeedsCopies
	case presence == presenceUnproven:
		class.state = backlogUnproven
	case mayDefer && v.Material.Maker != l.node.ID() && !l.mayBlockRekey(view):
		// Another node (the Maker) has just created the version, and it needs no urgent copy here.
		class.state = backlogDeferred
	}
	l.backlog.put(ref, class, sortKey)
}

// mayBlockRekey reports whether a rekey may be waiting for this device to load all keys. New keys
// must not be deferred then, or the rekey would stall for as long as keys are being created.
func (l *loader) mayBlockRekey(view *fsm.View) bool {
	_, rekeying := view.FormerSharing()
	return rekeying && l.device.IsHardware()
}

// needsCopiesUrgently reports whether v is a new version whose creator may still be waiting for
// more devices to hold it.
//
// Only for such a version does the loader evict another key. In all other cases, a full device changes
// its contents on demand, for example when a key operation needs a key that is not loaded.
func (l *loader) needsCopiesUrgently(view *fsm.View, key *fsm.Key, v *fsm.Version) bool {
	required := RequiredCopies(view, key)
	if required < 2 {
		return false // the copy in the creating device is enough
	}
	isRecent := view.Time()-v.Created <= newKeyEvictionWindow.Milliseconds()
	if !isRecent || len(view.Coverage(v.Key, v.N)) >= required {
		return false
	}
	// Once v has been loaded with permission to evict, it does not get that permission again. Otherwise
	// a small device would keep evicting new keys for one another.
	return !l.evictionGranted[v.Ref()]
}

// CountLiveVersions returns the number of versions that are not destroyed, and how many of them
// cannot be loaded by a device with the given capabilities and DKEK check value.
func CountLiveVersions(view *fsm.View, capabilities hsm.Capabilities, kcv dkek.KCV) (total, unloadable int) {
	// Census groups the versions into classes with the same properties. Under reports whether the
	// versions of a class are wrapped under the given DKEK.
	for class, count := range view.Census() {
		if !class.State.Live() {
			continue
		}
		total += count
		if !capabilities.CanHold(class.Type, class.BlobKind) || !class.Under(kcv) {
			unloadable += count
		}
	}
	return total, unloadable
}
