package device

import (
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/paged"
)

// A loadedKeyIndex maps key versions to the keys that are loaded in the device and ready for use.
//
// A device can hold very many keys. To keep garbage collection cheap, the index has neither a heap
// object nor a pointer per key: it assigns each key a numeric ID, and stores the keys by ID in a
// [paged.Table]. IDs are not reused, so a *loadedKey that a caller retains after its removal never
// comes to refer to a different key.
//
// All methods except get require the caller to hold [SlotTable.mu].
type loadedKeyIndex struct {
	// mu protects get against concurrent changes. It is held only briefly, whereas SlotTable.mu can
	// be held long enough to delay key operations.
	mu     sync.RWMutex
	ids    map[fsm.VersionRef]uint64
	table  paged.Table[uint64, loadedKey]
	lastID uint64 // IDs start at 1, so the 0 that ids yields for a missing version matches no key
}

// get returns the loaded key for ref, or nil. It does not change the key's reference count.
func (x *loadedKeyIndex) get(ref fsm.VersionRef) *loadedKey {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.table.Get(x.ids[ref])
}

// add adds a key, and returns it with one reference, which belongs to the caller.
func (x *loadedKeyIndex) add(proven provenKey) *loadedKey {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.lastID++
	x.ids[proven.ref] = x.lastID
	key := x.table.Put(x.lastID)
	key.provenKey = proven
	key.refCount.Store(1)
	return key
}

// remove removes the key for ref, if there is one. Existing pointers to the key remain valid.
func (x *loadedKeyIndex) remove(ref fsm.VersionRef) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.table.Delete(x.ids[ref])
	delete(x.ids, ref)
}

// count returns the number of loaded keys.
func (x *loadedKeyIndex) count() int { return len(x.ids) }

// all iterates over the loaded keys in the randomised order of a map, so the first few can serve as
// a sample. The caller may remove keys during the iteration.
func (x *loadedKeyIndex) all(yield func(*loadedKey) bool) {
	for _, id := range x.ids {
		if !yield(x.table.Get(id)) {
			return
		}
	}
}
