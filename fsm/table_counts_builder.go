package fsm

import (
	"bytes"
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// A versionCountsBuilder computes the [versionCounts] of a state while a snapshot is being read, so
// that no row has to be decoded a second time. Key versions are counted by [VersionClass], which is a
// combination of properties such as the key type, the state and the holders. Here, a version's holders
// are the nodes whose devices hold it. Its [Coverage] row has a [Holding] for each of them.
//
// The class of a version depends on four tables, which a snapshot contains in this order:
//
//  1. Members and keys. The builder records the fields that affect the class.
//  2. Versions. The builder queues them, because their holders are not known yet.
//  3. Coverage. These rows arrive in the same order as the queue. The builder counts each version when
//     its coverage row arrives or turns out to be missing.
type versionCountsBuilder struct {
	versionCounts // the result so far

	// holdingsValidAfter has, for each member, the log index at which it joined or its device was last
	// wiped or replaced. A coverage row's entry for that member counts only if it was recorded later.
	holdingsValidAfter map[dkek.NodeID]uint64

	keyClasses     interner[keyClassFields] // the distinct combinations of key type and copies
	keyClassIDs    map[KeyID]int32          // for each key, its ID in keyClasses
	versionClasses interner[VersionClass]   // the distinct classes, without their holders

	// awaitingCoverage is the queue of uncounted versions, in ascending order of key ID and number.
	awaitingCoverage []uncountedVersion
	// liveVersions is the number of live (enabled, disabled or pending deletion) versions that have been
	// counted so far for the key at the head of the queue.
	liveVersions int
}

// An uncountedVersion is a version whose holders are not known yet.
type uncountedVersion struct {
	VersionRef
	classID int32 // an ID in versionCountsBuilder.versionClasses
}

func newVersionCountsBuilder() *versionCountsBuilder {
	b := &versionCountsBuilder{holdingsValidAfter: map[dkek.NodeID]uint64{}, keyClassIDs: map[KeyID]int32{}}
	b.byClass = map[VersionClass]int{}
	// Reserve ID 0, which is what keyClassIDs yields for a version whose key is missing.
	b.keyClasses.intern(keyClassFields{})
	return b
}

// addRow processes the next row of the snapshot. It ignores the tables that do not affect the
// counts, and does not retain r.
func (b *versionCountsBuilder) addRow(r row) {
	switch r := r.(type) {
	case *Member:
		b.holdingsValidAfter[r.ID] = r.holdingsValidAfter()
	case *Key:
		b.keyClassIDs[r.ID] = b.keyClasses.intern(keyClassFields{keyType: r.Type, copies: r.Policy.Copies})
	case *Version:
		keyFields := b.keyClasses.values[b.keyClassIDs[r.Key]]
		classID := b.versionClasses.intern(versionClassOf(r, keyFields))
		b.awaitingCoverage = append(b.awaitingCoverage, uncountedVersion{r.Ref(), classID})
	case *Coverage:
		b.mergeCoverage(r)
	}
}

// mergeCoverage counts the queued versions up to and including the one that coverage describes.
func (b *versionCountsBuilder) mergeCoverage(coverage *Coverage) {
	for len(b.awaitingCoverage) > 0 {
		next := &b.awaitingCoverage[0]
		order := cmp.Or(bytes.Compare(next.Key[:], coverage.Key[:]), cmp.Compare(next.N, coverage.N))
		switch {
		case order < 0: // the version sorts before this coverage row, so it has none of its own
			b.countNext(nil)
		case order == 0:
			b.countNext(coverage.Holdings)
		default: // the version's coverage row may still follow
			return
		}
	}
}

// countNext removes the first version from the queue and counts it. holdings are those of its
// coverage row, or nil if it has none.
func (b *versionCountsBuilder) countNext(holdings []Holding) {
	next := b.awaitingCoverage[0]
	b.awaitingCoverage = b.awaitingCoverage[1:]
	class := b.versionClasses.values[next.classID].withHolders(holdings, b.holdingsValidAfter)
	b.byClass[class]++
	if class.State.Live() {
		b.liveVersions++
	}
	if len(b.awaitingCoverage) == 0 || b.awaitingCoverage[0].Key != next.Key {
		// This was the last version of its key, so add the key to the totals of live keys.
		b.updateLiveCount(next.Key, 0 /* before */, b.liveVersions)
		b.liveVersions = 0
	}
}

// finish counts the remaining versions, which have no coverage rows, and returns the result.
func (b *versionCountsBuilder) finish() versionCounts {
	for len(b.awaitingCoverage) > 0 {
		b.countNext(nil)
	}
	return b.versionCounts
}

// An interner assigns consecutive IDs to distinct values, beginning with 0. The builder stores an
// ID for each row instead of the value, because an ID is small and contains no pointers for the
// garbage collector to follow. The zero value is ready to use.
type interner[T comparable] struct {
	values []T // indexed by ID
	ids    map[T]int32
}

// intern returns the ID of value, and assigns one if the value is new.
func (in *interner[T]) intern(value T) int32 {
	id, ok := in.ids[value]
	if !ok {
		if in.ids == nil {
			in.ids = map[T]int32{}
		}
		id = int32(len(in.values))
		in.values = append(in.values, value)
		in.ids[value] = id
	}
	return id
}
