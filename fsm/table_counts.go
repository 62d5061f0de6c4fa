package fsm

import (
	"encoding/binary"
	"iter"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// Status reports and limit checks need totals over all key versions, such as the number of versions
// that too few devices hold. A cluster can have a million keys, so scanning them each time would be
// too slow. Instead, versions with the same properties form a class, and each View has the number
// of versions in each class. Every command updates these counts for the rows that it changed.
//
// A version is live if it is enabled, disabled or pending deletion, and thus still has its wrapped
// key. A key is live if it has a live version.
//
// In this file, a holder is a node whose device holds a version, not one that has a share. Each
// holder has a [Holding] in the version's [Coverage] row, with the log index at which it was recorded.
// Wiping a device makes all its holdings obsolete, but does not rewrite those rows. Instead, each member
// has a cutoff: the log index at which it joined, or at which its device was last wiped or replaced.
// A holding is valid only if its node is a member and it was recorded after that member's cutoff.

// A VersionClass is a combination of properties by which key versions are grouped and counted. See
// [View.Census].
type VersionClass struct {
	State    VersionState
	Type     hsm.KeyType
	BlobKind string // the format of the wrapped key
	// Copies is the number of devices that must hold the version according to the key's own policy.
	// It is 0 if the cluster's policy applies.
	Copies int
	// Deleter is the operator who is responsible for a pending deletion. It is zero if no deletion
	// is pending, or if no operator is recorded for it.
	Deleter dkek.Fingerprint
	// DeletedByClient reports whether a deletion is pending that a client requested.
	DeletedByClient bool
	// KCV is the check value of the DKEK under which the version is wrapped. FormerKCV is that of
	// the former DKEK if the version still has its wrapped key from before a rekey, and otherwise zero.
	KCV, FormerKCV dkek.KCV
	// Born is the check value of the first DKEK that ever wrapped the version. It is zero if the
	// version is not known to have had another DKEK than its present one. For an imported version,
	// it may be an estimate; see [Version.Born].
	Born dkek.KCV
	// Adopted reports whether a recovery or restore lost the version, which was then imported from a
	// device that still held it.
	Adopted bool
	// holders contains the concatenated IDs of the nodes whose devices hold the version. It is a
	// string instead of a slice so that a VersionClass can be a map key.
	holders string
}

// Holders returns an iterator over the nodes whose devices hold the versions of this class.
func (c VersionClass) Holders() iter.Seq[dkek.NodeID] {
	return func(yield func(dkek.NodeID) bool) {
		for id := range slices.Chunk([]byte(c.holders), len(dkek.NodeID{})) {
			if !yield(dkek.NodeID(id)) {
				return
			}
		}
	}
}

// Census returns an iterator over the classes of key versions and the number of versions in each,
// in no particular order. It does not scan the versions. The views of [BackupSummary.Parts] and
// [ReadSnapshotWithoutKeys] count only the versions that they have loaded.
func (v *View) Census() iter.Seq2[VersionClass, int] { return maps.All(v.versionCounts.byClass) }

// LiveKeys returns the number of keys that have at least one live version.
func (v *View) LiveKeys() int { return v.versionCounts.liveKeys }

// ManyVersions returns an iterator over the keys whose number of live versions is near
// [MaxVersionsPerKey] (see [NearLimit]). It yields each key with that number, in no particular order.
func (v *View) ManyVersions() iter.Seq2[KeyID, int] { return maps.All(v.versionCounts.nearLimit) }

// NearLimit reports whether count has reached 80% of limit.
func NearLimit(count, limit int) bool { return 5*count >= 4*limit }

// LiveVersions returns the number of live versions of a key. It scans the versions of that key.
func (v *View) LiveVersions(id KeyID) (count int) {
	for version := range v.Versions(id) {
		if version.State.Live() {
			count++
		}
	}
	return count
}

// versionCounts holds the counts of one View. They are derived from the rows, and are not part of
// snapshots or digests. Views share the maps, so a map must be copied before it is changed.
type versionCounts struct {
	byClass   map[VersionClass]int // the number of versions in each non-empty class
	liveKeys  int                  // the number of live keys
	nearLimit map[KeyID]int        // the number of live versions of each key that is near its limit
}

// withChanges returns the counts of the state after a command, given the counts c of the state
// before it and the rows that it changed. It does not modify the maps of the earlier state.
func (c versionCounts) withChanges(changes []Change, before, after *View) versionCounts {
	affected := map[VersionRef]bool{}
	addAffectedVersions(affected, changes, before, after)
	membersChanged := slices.ContainsFunc(changes, func(change Change) bool { return change.Table == TableMembers })
	if len(affected) == 0 && !membersChanged {
		return c
	}

	classes := make(map[VersionClass]int, len(c.byClass)+1)
	maps.Copy(classes, c.byClass)
	c.byClass = classes

	oldCutoffs, newCutoffs := before.holdingCutoffs(), after.holdingCutoffs()
	if !maps.Equal(oldCutoffs, newCutoffs) {
		// A member that was removed, or whose cutoff has changed, stops being a holder of all versions at
		// once, although no coverage row changes. Remove it from every class. Remove it from oldCutoffs
		// too, so that the loop below finds the class in which each version is now counted.
		maps.DeleteFunc(oldCutoffs, func(id dkek.NodeID, oldCutoff uint64) bool {
			newCutoff, isMember := newCutoffs[id]
			return !isMember || newCutoff != oldCutoff
		})
		c.retainHolders(oldCutoffs)
	}

	// The tables are copy-on-write trees, so an unchanged root means an unchanged table. If neither keys
	// nor versions changed, a version's old and new class can differ only in their holders, and one
	// lookup serves for both.
	onlyHoldersChanged := before.tables[TableKeys] == after.tables[TableKeys] &&
		before.tables[TableVersions] == after.tables[TableVersions]

	// Move each affected version from its old class to its new one.
	liveDelta := map[KeyID]int{} // the change in the number of live versions of each key
	spare := new(Version)        // scratch space for decoding
	for ref := range affected {
		class, exists := before.lookUpVersionClass(ref, spare)
		if exists {
			oldClass := class.withHolders(before.recordedHoldings(ref), oldCutoffs)
			c.addToClass(oldClass, -1)
			if oldClass.State.Live() {
				liveDelta[ref.Key]--
			}
		}
		if !onlyHoldersChanged {
			class, exists = after.lookUpVersionClass(ref, spare)
		}
		if exists {
			newClass := class.withHolders(after.recordedHoldings(ref), newCutoffs)
			c.addToClass(newClass, 1)
			if newClass.State.Live() {
				liveDelta[ref.Key]++
			}
		}
	}

	for id, delta := range liveDelta {
		if delta != 0 {
			live := after.LiveVersions(id)
			c.updateLiveCount(id, live-delta, live)
		}
	}
	return c
}

// addAffectedVersions adds to affected the versions whose class may have changed because of their
// own row, their [Coverage] row (which lists their holders) or the policy of their key.
func addAffectedVersions(affected map[VersionRef]bool, changes []Change, before, after *View) {
	for _, change := range changes {
		if ref, ok := change.Version(); ok {
			affected[ref] = true
		}
		if id, ok := keyWithChangedCopies(change, before, after); ok {
			for version := range after.Versions(id) {
				affected[version.Ref()] = true
			}
		}
	}
}

// keyWithChangedCopies reports whether change altered the number of copies in the policy of an
// existing key, which affects the class of all its versions. If so, it returns the ID of that key.
func keyWithChangedCopies(change Change, before, after *View) (KeyID, bool) {
	if change.Table != TableKeys {
		return KeyID{}, false
	}
	oldKey, existed := before.Key(string(change.Key))
	if !existed {
		return KeyID{}, false
	}
	newKey, exists := after.Key(oldKey.Name)
	return oldKey.ID, exists && newKey.Policy.Copies != oldKey.Policy.Copies
}

// addToClass adds delta to the count of a class. It modifies c.byClass, which the caller must have
// copied.
func (c *versionCounts) addToClass(class VersionClass, delta int) {
	c.byClass[class] += delta
	if c.byClass[class] == 0 {
		delete(c.byClass, class)
	}
}

// retainHolders removes the nodes that are not in cutoffs from the holders of every class, and merges
// the classes that become equal.
func (c *versionCounts) retainHolders(cutoffs map[dkek.NodeID]uint64) {
	classes := make(map[VersionClass]int, len(c.byClass))
	for class, count := range c.byClass {
		var holders []byte
		for id := range class.Holders() {
			if _, ok := cutoffs[id]; ok {
				holders = append(holders, id[:]...)
			}
		}
		class.holders = string(holders)
		classes[class] += count
	}
	c.byClass = classes
}

// updateLiveCount updates c.liveKeys and c.nearLimit after the number of live versions of a key has
// changed from before to after.
func (c *versionCounts) updateLiveCount(id KeyID, before, after int) {
	c.liveKeys += min(after, 1) - min(before, 1) // a key counts as 1 if it has any live version
	if !NearLimit(max(before, after), MaxVersionsPerKey) {
		return
	}
	nearLimit := make(map[KeyID]int, len(c.nearLimit)+1)
	maps.Copy(nearLimit, c.nearLimit)
	if NearLimit(after, MaxVersionsPerKey) {
		nearLimit[id] = after
	} else {
		delete(nearLimit, id)
	}
	c.nearLimit = nearLimit
}

// holdingCutoffs returns the cutoff of each member: the log index after which a [Holding] must have
// been recorded to be valid.
func (v *View) holdingCutoffs() map[dkek.NodeID]uint64 {
	cutoffs := make(map[dkek.NodeID]uint64)
	for m := range v.Members() {
		cutoffs[m.ID] = m.holdingsValidAfter()
	}
	return cutoffs
}

// baseVersionClass returns a class in which only State, Adopted and the properties of v's wrapped
// key are set.
func baseVersionClass(v *Version) VersionClass {
	class := VersionClass{
		State:    v.State,
		BlobKind: v.Material.BlobKind,
		KCV:      v.Material.KCV,
		Born:     v.Born,
		Adopted:  v.Adopted,
	}
	if v.Former != nil {
		class.FormerKCV = v.Former.KCV
	}
	return class
}

// lookUpVersionClass returns the class of a version without its holders, and reports whether the
// version exists. It may overwrite spare, which saves an allocation.
func (v *View) lookUpVersionClass(ref VersionRef, spare *Version) (VersionClass, bool) {
	version := v.borrowVersion(ref, spare)
	if version == nil {
		return VersionClass{}, false
	}
	if key, ok := v.KeyByID(ref.Key); ok {
		return versionClassOf(version, keyClassFields{key.Type, key.Policy.Copies}), true
	}
	// Commands create no version without a key, but a forged snapshot can contain one.
	return versionClassOf(version, keyClassFields{}), true
}

// keyClassFields holds the properties of a [VersionClass] that come from the row of the key.
type keyClassFields struct {
	keyType hsm.KeyType
	copies  int
}

// versionClassOf returns the class of a version of the given key, without its holders.
func versionClassOf(version *Version, key keyClassFields) VersionClass {
	class := baseVersionClass(version)
	class.Type, class.Copies = key.keyType, key.copies
	class.DeletedByClient = version.State == Pending && version.Deleted.ByClient()
	if deleter, ok := version.Deleted.Operator(); ok && version.State == Pending {
		class.Deleter = deleter.Fingerprint
	}
	return class
}

// withHolders returns a copy of c whose holders are the nodes of the valid holdings. A holding is
// valid if its node is in cutoffs and it was recorded after that node's cutoff.
func (c VersionClass) withHolders(holdings []Holding, cutoffs map[dkek.NodeID]uint64) VersionClass {
	holders := make([]byte, 0, 5*len(dkek.NodeID{})) // enough for a typical cluster
	for _, h := range holdings {
		if cutoff, ok := cutoffs[h.Node]; ok && h.Index > cutoff {
			holders = append(holders, h.Node[:]...)
		}
	}
	c.holders = string(holders)
	return c
}

// Version returns the key version to which a change in [TableVersions] or [TableCoverage] refers.
// It returns false for other tables.
func (c Change) Version() (VersionRef, bool) {
	if c.Table != TableVersions && c.Table != TableCoverage {
		return VersionRef{}, false
	}
	// In both tables, the primary key is the key's ID followed by the version number.
	return VersionRef{Key: KeyID(c.Key), N: binary.BigEndian.Uint64(c.Key[len(KeyID{}):])}, true
}
