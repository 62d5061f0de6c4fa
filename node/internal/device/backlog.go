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

// backlogState says why a version is in the backlog.
type backlogState uint8

const (
	backlogNeedsCopies backlogState = iota // its maker waits for more devices to hold it: room is made for it
	backlogUnproven                        // an object of it is in the device, and only needs a proof
	backlogNormal                          // it is loaded if there is room
	backlogDeferred                        // the same, when no more keys are made: see loadDeferral
	backlogCommitting                      // this node's creation of it is about to end
	backlogAttempted                       // it was not loaded in this run, and nothing is wrong with it
	backlogFailed                          // it could not be loaded or proven
	backlogClash                           // another key excludes it, and nothing may be evicted for it
	numBacklogStates
)

// backlog has the live versions that the device could hold, and does not hold proven.
type backlog struct {
	queues    []backlogQueue
	positions map[fsm.VersionRef]backlogPosition
	counts    [numBacklogStates]int
}

type backlogClass struct {
	state   backlogState
	keyType hsm.KeyType
}

// backlogQueue has the versions of one class.
type backlogQueue struct {
	backlogClass
	items *btree.BTreeG[backlogItem]
}

type backlogItem struct {
	sortKey int64 // the lowest comes first
	ref     fsm.VersionRef
}

func (a backlogItem) less(b backlogItem) bool {
	if a.sortKey != b.sortKey {
		return a.sortKey < b.sortKey
	}
	return cmp.Or(bytes.Compare(a.ref.Key[:], b.ref.Key[:]), cmp.Compare(b.ref.N, a.ref.N)) < 0
}

type backlogPosition struct {
	queueIndex int // an index, so that the garbage collector need not read the places
	sortKey    int64
}

func newBacklog() backlog {
	return backlog{positions: make(map[fsm.VersionRef]backlogPosition)}
}

// put adds a version, or moves it.
func (b *backlog) put(ref fsm.VersionRef, c backlogClass, order int64) {
	b.remove(ref)
	q := slices.IndexFunc(b.queues, func(q backlogQueue) bool { return q.backlogClass == c })
	if q < 0 {
		q = len(b.queues)
		b.queues = append(b.queues, backlogQueue{c, btree.NewG(32, backlogItem.less)})
	}
	b.queues[q].items.ReplaceOrInsert(backlogItem{order, ref})
	b.positions[ref] = backlogPosition{q, order}
	b.counts[c.state]++
}

func (b *backlog) remove(ref fsm.VersionRef) {
	p, ok := b.positions[ref]
	if !ok {
		return
	}
	b.queues[p.queueIndex].items.Delete(backlogItem{p.sortKey, ref})
	b.counts[b.queues[p.queueIndex].state]--
	if delete(b.positions, ref); len(b.positions) == 0 {
		b.positions = make(map[fsm.VersionRef]backlogPosition) // a map keeps the memory of its largest size
	}
}

// hasInState reports whether a version is there with this rank.
func (b *backlog) hasInState(ref fsm.VersionRef, r backlogState) bool {
	p, ok := b.positions[ref]
	return ok && b.queues[p.queueIndex].state == r
}

// firstMatching returns the version that comes first among the classes that wants accepts.
func (b *backlog) firstMatching(wants func(backlogClass) bool) (first backlogItem, of backlogClass, ok bool) {
	for _, q := range b.queues {
		if item, any := q.items.Min(); any && (!ok || item.less(first)) && wants(q.backlogClass) {
			first, of, ok = item, q.backlogClass, true
		}
	}
	return first, of, ok
}

// versionsUpTo yields the versions of a rank whose order is not above last. The backlog must not be changed meanwhile.
func (b *backlog) versionsUpTo(r backlogState, last int64) iter.Seq[fsm.VersionRef] {
	return func(yield func(fsm.VersionRef) bool) {
		goesOn := true
		for _, q := range b.queues {
			if q.state == r && goesOn {
				q.items.Ascend(func(item backlogItem) bool {
					if item.sortKey > last {
						return false
					}
					goesOn = yield(item.ref)
					return goesOn
				})
			}
		}
	}
}
