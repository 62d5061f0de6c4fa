package device

import (
	"bytes"
	"cmp"
	"iter"
	"slices"

	"github.com/google/btree"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// rank says why a version is in the backlog.
type rank uint8

const (
	rankShort    rank = iota // its maker waits for more devices to hold it: room is made for it
	rankFound                // an object of it is in the device, and only needs a proof
	rankPlain                // it is loaded if there is room
	rankLate                 // the same, when no more keys are made: see newKeys
	rankArriving             // this node's creation of it is about to end
	rankTried                // it was not loaded in this run, and nothing is wrong with it
	rankFailed               // it could not be loaded or proven
	rankClash                // another key excludes it, and nothing may be evicted for it
	ranks
)

// backlog has the live versions that the device could hold, and does not hold proven.
type backlog struct {
	queues []queue
	places map[fsm.VersionRef]place
	counts [ranks]int
}

type class struct {
	rank    rank
	keyType hsm.KeyType
}

// queue has the versions of one class.
type queue struct {
	class
	items *btree.BTreeG[queued]
}

type queued struct {
	order int64 // the lowest comes first
	ref   fsm.VersionRef
}

func (a queued) before(b queued) bool {
	if a.order != b.order {
		return a.order < b.order
	}
	return cmp.Or(bytes.Compare(a.ref.Key[:], b.ref.Key[:]), cmp.Compare(b.ref.N, a.ref.N)) < 0
}

type place struct {
	queue int // an index, so that the garbage collector need not read the places
	order int64
}

func newBacklog() backlog {
	return backlog{places: make(map[fsm.VersionRef]place)}
}

// put adds a version, or moves it.
func (b *backlog) put(ref fsm.VersionRef, c class, order int64) {
	b.remove(ref)
	q := slices.IndexFunc(b.queues, func(q queue) bool { return q.class == c })
	if q < 0 {
		q = len(b.queues)
		b.queues = append(b.queues, queue{c, btree.NewG(32, queued.before)})
	}
	b.queues[q].items.ReplaceOrInsert(queued{order, ref})
	b.places[ref] = place{q, order}
	b.counts[c.rank]++
}

func (b *backlog) remove(ref fsm.VersionRef) {
	p, ok := b.places[ref]
	if !ok {
		return
	}
	b.queues[p.queue].items.Delete(queued{p.order, ref})
	b.counts[b.queues[p.queue].rank]--
	if delete(b.places, ref); len(b.places) == 0 {
		b.places = make(map[fsm.VersionRef]place) // a map keeps the memory of its largest size
	}
}

// has reports whether a version is there with this rank.
func (b *backlog) has(ref fsm.VersionRef, r rank) bool {
	p, ok := b.places[ref]
	return ok && b.queues[p.queue].rank == r
}

// first returns the version that comes first among the classes that wants accepts.
func (b *backlog) first(wants func(class) bool) (first queued, of class, ok bool) {
	for _, q := range b.queues {
		if item, any := q.items.Min(); any && (!ok || item.before(first)) && wants(q.class) {
			first, of, ok = item, q.class, true
		}
	}
	return first, of, ok
}

// upTo yields the versions of a rank whose order is not above last. The backlog must not be changed meanwhile.
func (b *backlog) upTo(r rank, last int64) iter.Seq[fsm.VersionRef] {
	return func(yield func(fsm.VersionRef) bool) {
		goesOn := true
		for _, q := range b.queues {
			if q.rank == r && goesOn {
				q.items.Ascend(func(item queued) bool {
					if item.order > last {
						return false
					}
					goesOn = yield(item.ref)
					return goesOn
				})
			}
		}
	}
}
