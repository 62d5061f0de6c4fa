package soft

import (
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// cache holds recently used private keys in parsed form. It evicts with the clock (second-chance)
// algorithm: a hand moves around a ring of keys, clears the recentlyUsed flag of each key that it passes,
// and evicts the first key whose flag is already clear.
//
// An evicted key is left to the garbage collector, because it cannot be wiped while another call may
// still be using it.
type cache struct {
	keys sync.Map // maps entry.id to *key

	mu   sync.Mutex            // protects the following fields
	ring [cacheCapacity]uint64 // entry IDs, in the order in which the hand visits them
	hand int                   // index in ring of the next candidate for eviction
}

func (c *cache) get(id uint64) *key {
	value, _ := c.keys.Load(id)
	k, _ := value.(*key)
	return k
}

func (c *cache) add(id uint64, k *key) {
	if _, loaded := c.keys.LoadOrStore(id, k); loaded {
		return // a concurrent call has already cached the key
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	// Advance the hand to a free position, or to a key that was not used since the hand last passed it.
	for range len(c.ring) {
		candidate := c.get(c.ring[c.hand])
		if candidate == nil {
			break
		}
		if wasUsed := candidate.recentlyUsed.Swap(false); !wasUsed {
			break
		}
		c.hand = (c.hand + 1) % len(c.ring)
	}
	c.keys.Delete(c.ring[c.hand])
	c.ring[c.hand] = id
	c.hand = (c.hand + 1) % len(c.ring)
}

// privateKey returns the parsed private key in a slot. On a cache miss, it reads the key from the
// file. It requires a login.
func (d *Device) privateKey(op string, slot hsm.Slot) (*key, error) {
	d.mu.RLock()
	if err := d.checkLoggedInLocked(op); err != nil {
		d.mu.RUnlock()
		return nil, err
	}
	e := d.entries.Get(slot)
	if e == nil {
		d.mu.RUnlock()
		return nil, d.opError(op, hsm.ErrNoKey, "")
	}
	if k := d.cache.get(e.id); k != nil {
		d.mu.RUnlock()
		if !k.recentlyUsed.Load() { // storing each time would make the cores compete for the cache line
			k.recentlyUsed.Store(true)
		}
		return k, nil
	}
	at, id := e.location, e.id
	if !d.rewriteMu.TryRLock() {
		d.mu.RUnlock()
		d.mu.awaitWriter()
		return d.privateKey(op, slot)
	}
	d.mu.RUnlock() // if the disk stalls, a writer that waits for mu would block the cached keys too
	record, err := d.log.read(at)
	d.rewriteMu.RUnlock()
	if err != nil {
		return nil, d.opError(op, hsm.ErrStorage, "cannot read the key from the device file: "+err.Error())
	}

	// Parsing can be slow, so it runs without the lock.
	k, err := parseAndWipeRecord(record)
	if err != nil {
		return nil, d.opError(op, hsm.ErrStorage, "the key's record in the device file is corrupt")
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if e := d.entries.Get(slot); e != nil && e.id == id { // do not cache a key that was deleted meanwhile
		d.cache.add(id, k)
	}
	return k, nil
}

// parseAndWipeRecord returns the private key in a kindKey record, and wipes the record.
func parseAndWipeRecord(record []byte) (*key, error) {
	defer secret.Wipe(record)
	r, err := decodeKey(record[1:]) // skip the kind byte
	if err != nil {
		return nil, err
	}
	return decodePrivate(r.keyType, r.private)
}
