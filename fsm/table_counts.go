package fsm

import (
	"encoding/binary"
	"iter"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// VersionClass is what key versions have in common that are counted together.
type VersionClass struct {
	State    VersionState
	Type     hsm.KeyType
	BlobKind string
	Copies   int // of the key's own policy
	// Deleter is the operator who is responsible for a pending deletion, or zero.
	Deleter dkek.Fingerprint
	// DeletedByClient is set if a client has asked for their pending deletion.
	DeletedByClient bool
	// KCV and FormerKCV are those of their blobs; the second is zero if they have only one.
	KCV, FormerKCV dkek.KCV
	Born           dkek.KCV // [Version.Born]
	Adopted        bool     // [Version.Adopted]
	holders        string   // the IDs of [View.Coverage], one after the other
}

// Holders yields the nodes whose devices hold the versions.
func (c VersionClass) Holders() iter.Seq[dkek.NodeID] {
	return func(yield func(dkek.NodeID) bool) {
		for id := range slices.Chunk([]byte(c.holders), len(dkek.NodeID{})) {
			if !yield(dkek.NodeID(id)) {
				return
			}
		}
	}
}

// Census yields how many versions there are of each class, in no order. That does not go through the versions.
func (v *View) Census() iter.Seq2[VersionClass, int] { return maps.All(v.versionCounts.byClass) }

// LiveKeys counts the keys that have a version which is not destroyed.
func (v *View) LiveKeys() int { return v.versionCounts.liveKeys }

// ManyVersions yields the keys whose versions are near [MaxVersionsPerKey], in no order, with the number of
// those that are not destroyed.
func (v *View) ManyVersions() iter.Seq2[KeyID, int] { return maps.All(v.versionCounts.nearLimit) }

// NearLimit reports whether a count has reached 80 % of its limit.
func NearLimit(count, limit int) bool { return 5*count >= 4*limit }

// LiveVersions counts the versions of a key that are not destroyed.
func (v *View) LiveVersions(id KeyID) (count int) {
	for version := range v.Versions(id) {
		if version.State.Live() {
			count++
		}
	}
	return count
}

// versionCounts counts keys and versions. It follows from the rows, and is in no snapshot or digest. Its maps are
// shared between views: a change writes to a copy.
type versionCounts struct {
	byClass   map[VersionClass]int
	liveKeys  int
	nearLimit map[KeyID]int
}

// withChanges returns the census of the state that these changes have made. c is that of the state before.
func (c versionCounts) withChanges(changes []Change, before, after *View) versionCounts {
	refs, members := map[VersionRef]bool{}, false
	for _, change := range changes {
		if ref, ok := change.Version(); ok {
			refs[ref] = true
		}
		if id, ok := keyWithChangedCopies(change, before, after); ok {
			for version := range after.Versions(id) {
				refs[version.Ref()] = true
			}
		}
		members = members || change.Table == TableMembers
	}
	if len(refs) == 0 && !members {
		return c
	}
	classes := make(map[VersionClass]int, len(c.byClass)+1)
	maps.Copy(classes, c.byClass)
	c.byClass = classes
	sinceBefore, sinceAfter := before.holdingsValidAfter(), after.holdingsValidAfter()
	gained, spare := map[KeyID]int{}, new(Version) // live versions
	if !maps.Equal(sinceBefore, sinceAfter) {      // the holdings of a member whose device was emptied no longer count
		maps.DeleteFunc(sinceBefore, func(id dkek.NodeID, was uint64) bool {
			is, ok := sinceAfter[id]
			return !ok || is != was
		})
		c.retainHolders(func(id dkek.NodeID) bool { _, ok := sinceBefore[id]; return ok })
	}
	onlyHolders := before.tables[TableKeys] == after.tables[TableKeys] &&
		before.tables[TableVersions] == after.tables[TableVersions]
	for ref := range refs {
		class, ok := before.lookUpVersionClass(ref, spare)
		if ok {
			gained[ref.Key] += c.addToClass(class.withHolders(before.recordedHoldings(ref), sinceBefore), -1)
		}
		if !onlyHolders {
			class, ok = after.lookUpVersionClass(ref, spare)
		}
		if ok {
			gained[ref.Key] += c.addToClass(class.withHolders(after.recordedHoldings(ref), sinceAfter), 1)
		}
	}
	for id, more := range gained {
		if more != 0 {
			live := after.LiveVersions(id)
			c.updateLiveCount(id, live-more, live)
		}
	}
	return c
}

// keyWithChangedCopies returns the key to which a change has given another number of copies.
func keyWithChangedCopies(change Change, before, after *View) (KeyID, bool) {
	if change.Table != TableKeys {
		return KeyID{}, false
	}
	former, existed := before.Key(string(change.Key))
	if !existed {
		return KeyID{}, false
	}
	key, exists := after.Key(former.Name)
	return former.ID, exists && key.Policy.Copies != former.Policy.Copies
}

// addToClass adds n to a class. It returns n if its versions are live, else 0.
func (c *versionCounts) addToClass(class VersionClass, n int) int {
	if c.byClass[class] += n; c.byClass[class] == 0 {
		delete(c.byClass, class)
	}
	if !class.State.Live() {
		return 0
	}
	return n
}

// retainHolders takes the other nodes out of all classes.
func (c *versionCounts) retainHolders(keep func(dkek.NodeID) bool) {
	classes := make(map[VersionClass]int, len(c.byClass))
	for class, count := range c.byClass {
		var kept []byte
		for id := range class.Holders() {
			if keep(id) {
				kept = append(kept, id[:]...)
			}
		}
		class.holders = string(kept)
		classes[class] += count
	}
	c.byClass = classes
}

// updateLiveCount follows a change of the number of a key's live versions.
func (c *versionCounts) updateLiveCount(id KeyID, before, after int) {
	c.liveKeys += min(after, 1) - min(before, 1)
	if !NearLimit(max(before, after), MaxVersionsPerKey) {
		return
	}
	many := make(map[KeyID]int, len(c.nearLimit)+1)
	maps.Copy(many, c.nearLimit)
	if many[id] = after; !NearLimit(after, MaxVersionsPerKey) {
		delete(many, id)
	}
	c.nearLimit = many
}

// holdingsValidAfter returns [Member.holdingsValidAfter] of each member.
func (v *View) holdingsValidAfter() map[dkek.NodeID]uint64 {
	since := make(map[dkek.NodeID]uint64)
	for m := range v.Members() {
		since[m.ID] = m.holdingsValidAfter()
	}
	return since
}

// baseVersionClass returns the part of a class that follows from the version's own row.
func baseVersionClass(v *Version) VersionClass {
	class := VersionClass{State: v.State, BlobKind: v.Material.BlobKind, KCV: v.Material.KCV, Born: v.Born, Adopted: v.Adopted}
	if v.Former != nil {
		class.FormerKCV = v.Former.KCV
	}
	return class
}

// lookUpVersionClass returns the class of a version without its holders, if the version exists.
func (v *View) lookUpVersionClass(ref VersionRef, spare *Version) (VersionClass, bool) {
	version := v.borrowVersion(ref, spare)
	if version == nil {
		return VersionClass{}, false
	}
	if key, ok := v.KeyByID(ref.Key); ok {
		return versionClassOf(version, keyClassFields{key.Type, key.Policy.Copies}), true
	}
	return versionClassOf(version, keyClassFields{}), true // only a forged snapshot has a version without a key
}

// keyClassFields is the part of a class that follows from the key's row.
type keyClassFields struct {
	keyType hsm.KeyType
	copies  int
}

func versionClassOf(version *Version, key keyClassFields) VersionClass {
	class := baseVersionClass(version)
	class.Type, class.Copies = key.keyType, key.copies
	class.DeletedByClient = version.State == Pending && version.Deleted.ByClient()
	if deleter, ok := version.Deleted.Operator(); ok && version.State == Pending {
		class.Deleter = deleter.Fingerprint
	}
	return class
}

// withHolders returns the class with the nodes of those holdings that count.
func (c VersionClass) withHolders(holds []Holding, since map[dkek.NodeID]uint64) VersionClass {
	holders := make([]byte, 0, 5*len(dkek.NodeID{}))
	for _, h := range holds {
		if from, ok := since[h.Node]; ok && h.Index > from {
			holders = append(holders, h.Node[:]...)
		}
	}
	c.holders = string(holders)
	return c
}

// Version returns the version whose own row, or whose coverage, has changed. It returns false for other tables.
func (c Change) Version() (VersionRef, bool) {
	if c.Table != TableVersions && c.Table != TableCoverage {
		return VersionRef{}, false
	}
	return VersionRef{Key: KeyID(c.Key), N: binary.BigEndian.Uint64(c.Key[len(KeyID{}):])}, true
}
