package fsm

import (
	"bytes"
	"cmp"

	"github.com/keycustodian/keycustodian/dkek"
)

// censusBuilder counts rows in the order of a snapshot: members, keys, versions, coverage. So no row is decoded twice.
type censusBuilder struct {
	census
	since      map[dkek.NodeID]uint64
	keyClasses numbering[keyClass]
	ofKey      map[KeyID]int32
	unheld     numbering[VersionClass] // classes without holders
	waiting    []uncounted             // ascending
	live       int                     // versions so far, of the key that is being counted
}

// uncounted is a version whose coverage may still come.
type uncounted struct {
	VersionRef
	class int32
}

func newCensusBuilder() *censusBuilder {
	b := &censusBuilder{since: map[dkek.NodeID]uint64{}, ofKey: map[KeyID]int32{}}
	b.classes = map[VersionClass]int{}
	b.keyClasses.of(keyClass{}) // 0, for a version without a key
	return b
}

func (b *censusBuilder) read(r row) {
	switch r := r.(type) {
	case *Member:
		b.since[r.ID] = r.holdsSince()
	case *Key:
		b.ofKey[r.ID] = b.keyClasses.of(keyClass{r.Type, r.Policy.Copies})
	case *Version:
		class := classOf(r, b.keyClasses.values[b.ofKey[r.Key]])
		b.waiting = append(b.waiting, uncounted{r.Ref(), b.unheld.of(class)})
	case *Coverage:
		for len(b.waiting) > 0 {
			switch next := &b.waiting[0]; cmp.Or(bytes.Compare(next.Key[:], r.Key[:]), cmp.Compare(next.N, r.N)) {
			case -1:
				b.countNext(nil)
			case 0:
				b.countNext(r.Holds)
			default:
				return
			}
		}
	}
}

func (b *censusBuilder) countNext(holds []Holding) {
	next := b.waiting[0]
	b.waiting = b.waiting[1:]
	b.classes[b.unheld.values[next.class].heldBy(holds, b.since)]++
	if b.unheld.values[next.class].State.Live() {
		b.live++
	}
	if len(b.waiting) == 0 || b.waiting[0].Key != next.Key {
		b.recount(next.Key, 0, b.live)
		b.live = 0
	}
}

func (b *censusBuilder) finish() census {
	for len(b.waiting) > 0 {
		b.countNext(nil)
	}
	return b.census
}

// numbering gives equal values the same number, so that what is kept for each row is small and has no pointer.
type numbering[T comparable] struct {
	values  []T
	numbers map[T]int32
}

func (n *numbering[T]) of(value T) int32 {
	number, ok := n.numbers[value]
	if !ok {
		if n.numbers == nil {
			n.numbers = map[T]int32{}
		}
		number = int32(len(n.values))
		n.values, n.numbers[value] = append(n.values, value), number
	}
	return number
}
