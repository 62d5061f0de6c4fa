package device

import (
	"bytes"
	"iter"
	"slices"

	"github.com/google/btree"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A backlog is the work list of the [loader], the background task that loads keys into the device.
// It contains the live (not destroyed) key versions that the device could load, but that have not
// yet been loaded and proven there. To prove a version is to have the device show that an object in it
// really is that key.
//
// The backlog has one sorted queue for each combination of state and key type. The loader can thus
// skip a whole class of versions, such as the keys that are too large for the device's remaining
// memory, without visiting each of them.
//
// A backlog is not safe for concurrent use.
type backlog struct {
	queues    []backlogQueue
	positions map[fsm.VersionRef]backlogPosition // where each version is queued
	counts    [numBacklogStates]int              // number of versions in each state
}

// A backlogState describes what a version in the backlog is waiting for. The numeric order of the
// states is not their priority, which [loader.nextToLoad] defines.
type backlogState uint8

const (
	// backlogNeedsCopies is for a new version that has fewer copies in devices than its key requires.
	// Its creator may be waiting for them, so another key may be evicted to make room for it.
	backlogNeedsCopies backlogState = iota
	// backlogUnproven is for a version that was found in the device and only has to be proven.
	backlogUnproven
	// backlogNormal is for a version that is loaded if the device has room.
	backlogNormal
	// backlogDeferred is like backlogNormal, but the version first waits for a burst of key creations
	// to end. See [loadDeferral].
	backlogDeferred
	// backlogCommitting is for a version that this node has just created. The key is already in the
	// device, but not yet registered in the [SlotTable]. It must not be loaded a second time.
	backlogCommitting
	// backlogAttempted is for a version that the loader has tried in its current run, without
	// loading it or recording a failure. It waits for the next run.
	backlogAttempted
	// backlogFailed is for a version that recently failed to load or to be proven.
	backlogFailed
	// backlogClash is for a version that conflicts with another key in the device, which the loader may
	// not evict. In a YubiHSM, for example, two keys conflict if they have the same object number.
	backlogClash

	numBacklogStates
)

// A backlogClass identifies one queue of the backlog.
type backlogClass struct {
	state   backlogState
	keyType hsm.KeyType
}

// A backlogQueue holds the versions of one class, ordered by [backlogItem.less].
type backlogQueue struct {
	backlogClass
	items *btree.BTreeG[backlogItem]
}

// A backlogItem is a version in a queue.
type backlogItem struct {
	// sortKey orders the queue, lowest first. It is normally the negated creation time, so that the
	// newest version comes first. In backlogFailed and backlogClash, it is the time of the failure.
	sortKey int64
	ref     fsm.VersionRef
}

// less orders items by sort key, then by key ID, and then by descending version number.
func (a backlogItem) less(b backlogItem) bool {
	if a.sortKey != b.sortKey {
		return a.sortKey < b.sortKey
	}
	if order := bytes.Compare(a.ref.Key[:], b.ref.Key[:]); order != 0 {
		return order < 0
	}
	return a.ref.N > b.ref.N
}

// A backlogPosition locates a version in the backlog. It contains no pointer, so that the garbage
// collector need not scan backlog.positions, which can be very large.
type backlogPosition struct {
	queueIndex int // index into backlog.queues
	sortKey    int64
}

func newBacklog() backlog {
	return backlog{positions: make(map[fsm.VersionRef]backlogPosition)}
}

// put adds a version to the queue of the given class. If the version is already in the backlog, put
// moves it.
func (b *backlog) put(ref fsm.VersionRef, class backlogClass, sortKey int64) {
	b.remove(ref)
	i := slices.IndexFunc(b.queues, func(q backlogQueue) bool { return q.backlogClass == class })
	if i < 0 {
		const degree = 32 // of the B-tree; it affects only performance
		i = len(b.queues)
		b.queues = append(b.queues, backlogQueue{class, btree.NewG(degree, backlogItem.less)})
	}
	b.queues[i].items.ReplaceOrInsert(backlogItem{sortKey, ref})
	b.positions[ref] = backlogPosition{i, sortKey}
	b.counts[class.state]++
}

// remove removes a version from the backlog, if it is present.
func (b *backlog) remove(ref fsm.VersionRef) {
	pos, ok := b.positions[ref]
	if !ok {
		return
	}
	b.queues[pos.queueIndex].items.Delete(backlogItem{pos.sortKey, ref})
	b.counts[b.queues[pos.queueIndex].state]--
	delete(b.positions, ref)
	if len(b.positions) == 0 {
		// A map does not shrink, so replace it to release its memory.
		b.positions = make(map[fsm.VersionRef]backlogPosition)
	}
}

// hasInState reports whether a version is in the backlog and has the given state.
func (b *backlog) hasInState(ref fsm.VersionRef, state backlogState) bool {
	pos, ok := b.positions[ref]
	return ok && b.queues[pos.queueIndex].state == state
}

// firstMatching returns the lowest item among the queues whose class satisfies match, and the class
// of that item. It returns false if there is no such item.
func (b *backlog) firstMatching(match func(backlogClass) bool) (first backlogItem, class backlogClass, found bool) {
	for _, q := range b.queues {
		item, ok := q.items.Min()
		if !ok {
			continue
		}
		isLowest := !found || item.less(first)
		if isLowest && match(q.backlogClass) {
			first, class, found = item, q.backlogClass, true
		}
	}
	return first, class, found
}

// versionsUpTo returns an iterator over the versions in the given state whose sort key is at most
// maxSortKey. The backlog must not be modified during the iteration.
func (b *backlog) versionsUpTo(state backlogState, maxSortKey int64) iter.Seq[fsm.VersionRef] {
	return func(yield func(fsm.VersionRef) bool) {
		more := true // false once yield has stopped the iteration
		for _, q := range b.queues {
			if q.state != state {
				continue
			}
			q.items.Ascend(func(item backlogItem) bool {
				if item.sortKey > maxSortKey {
					return false
				}
				more = yield(item.ref)
				return more
			})
			if !more {
				return
			}
		}
	}
}
