package device

import (
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/paged"
)

// loadedKeyIndex has the proven keys, without a heap object or a pointer for each. No number is given twice, so a
// pointer to a residence that is gone never becomes one to another. All methods but get need Slots.mu.
type loadedKeyIndex struct {
	mu     sync.RWMutex // held for one look-up or change, so that a use does not wait for Slots.mu
	ids    map[fsm.VersionRef]uint64
	table  paged.Table[uint64, loadedKey]
	lastID uint64 // the first number is 1
}

// get returns the residence of a version, or nil.
func (t *loadedKeyIndex) get(ref fsm.VersionRef) *loadedKey {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.table.Get(t.ids[ref])
}

// add makes a residence, pinned once.
func (t *loadedKeyIndex) add(key provenKey) *loadedKey {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lastID++
	t.ids[key.ref] = t.lastID
	r := t.table.Put(t.lastID)
	r.provenKey = key
	r.refCount.Store(1)
	return r
}

func (t *loadedKeyIndex) remove(ref fsm.VersionRef) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.table.Delete(t.ids[ref])
	delete(t.ids, ref)
}

func (t *loadedKeyIndex) count() int { return len(t.ids) }

// all yields the residences in a random order, so that the first ones are a sample. They may be removed meanwhile.
func (t *loadedKeyIndex) all(yield func(*loadedKey) bool) {
	for _, number := range t.ids {
		if !yield(t.table.Get(number)) {
			return
		}
	}
}
