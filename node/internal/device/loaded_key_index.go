package device

import (
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/paged"
)

// residences has the proven keys, without a heap object or a pointer for each. No number is given twice, so a
// pointer to a residence that is gone never becomes one to another. All methods but get need Slots.mu.
type residences struct {
	mu      sync.RWMutex // held for one look-up or change, so that a use does not wait for Slots.mu
	numbers map[fsm.VersionRef]uint64
	table   paged.Table[uint64, residence]
	last    uint64 // the first number is 1
}

// get returns the residence of a version, or nil.
func (t *residences) get(ref fsm.VersionRef) *residence {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.table.Get(t.numbers[ref])
}

// add makes a residence, pinned once.
func (t *residences) add(key provenKey) *residence {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.last++
	t.numbers[key.ref] = t.last
	r := t.table.Put(t.last)
	r.provenKey = key
	r.pins.Store(1)
	return r
}

func (t *residences) remove(ref fsm.VersionRef) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.table.Delete(t.numbers[ref])
	delete(t.numbers, ref)
}

func (t *residences) count() int { return len(t.numbers) }

// all yields the residences in a random order, so that the first ones are a sample. They may be removed meanwhile.
func (t *residences) all(yield func(*residence) bool) {
	for _, number := range t.numbers {
		if !yield(t.table.Get(number)) {
			return
		}
	}
}
