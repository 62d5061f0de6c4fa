package fsm

import (
	"bytes"
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// versionCountsBuilder counts rows in the order of a snapshot: members, keys, versions, coverage. So no row is decoded twice.
type versionCountsBuilder struct {
	versionCounts
	holdingsValidAfter map[dkek.NodeID]uint64
	keyClasses         interner[keyClassFields]
	keyClassIDs        map[KeyID]int32
	versionClasses     interner[VersionClass] // classes without holders
	awaitingCoverage   []uncountedVersion     // ascending
	liveVersions       int                    // versions so far, of the key that is being counted
}

// uncountedVersion is a version whose coverage may still come.
type uncountedVersion struct {
	VersionRef
	classID int32
}

func newVersionCountsBuilder() *versionCountsBuilder {
	b := &versionCountsBuilder{holdingsValidAfter: map[dkek.NodeID]uint64{}, keyClassIDs: map[KeyID]int32{}}
	b.byClass = map[VersionClass]int{}
	b.keyClasses.intern(keyClassFields{}) // 0, for a version without a key
	return b
}

func (b *versionCountsBuilder) addRow(r row) {
	switch r := r.(type) {
	case *Member:
		b.holdingsValidAfter[r.ID] = r.holdingsValidAfter()
	case *Key:
		b.keyClassIDs[r.ID] = b.keyClasses.intern(keyClassFields{r.Type, r.Policy.Copies})
	case *Version:
		class := versionClassOf(r, b.keyClasses.values[b.keyClassIDs[r.Key]])
		b.awaitingCoverage = append(b.awaitingCoverage, uncountedVersion{r.Ref(), b.versionClasses.intern(class)})
	case *Coverage:
		for len(b.awaitingCoverage) > 0 {
			switch next := &b.awaitingCoverage[0]; cmp.Or(bytes.Compare(next.Key[:], r.Key[:]), cmp.Compare(next.N, r.N)) {
			case -1:
				b.countNext(nil)
			case 0:
				b.countNext(r.Holdings)
			default:
				return
			}
		}
	}
}

func (b *versionCountsBuilder) countNext(holds []Holding) {
	next := b.awaitingCoverage[0]
	b.awaitingCoverage = b.awaitingCoverage[1:]
	b.byClass[b.versionClasses.values[next.classID].withHolders(holds, b.holdingsValidAfter)]++
	if b.versionClasses.values[next.classID].State.Live() {
		b.liveVersions++
	}
	if len(b.awaitingCoverage) == 0 || b.awaitingCoverage[0].Key != next.Key {
		b.updateLiveCount(next.Key, 0, b.liveVersions)
		b.liveVersions = 0
	}
}

func (b *versionCountsBuilder) finish() versionCounts {
	for len(b.awaitingCoverage) > 0 {
		b.countNext(nil)
	}
	return b.versionCounts
}

// interner gives equal values the same number, so that what is kept for each row is small and has no pointer.
type interner[T comparable] struct {
	values []T
	ids    map[T]int32
}

func (n *interner[T]) intern(value T) int32 {
	number, ok := n.ids[value]
	if !ok {
		if n.ids == nil {
			n.ids = map[T]int32{}
		}
		number = int32(len(n.values))
		n.values, n.ids[value] = append(n.values, value), number
	}
	return number
}
