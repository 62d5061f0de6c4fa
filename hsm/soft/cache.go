package soft

import (
	"sync"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// cache keeps the parsed private keys that were used lately. A clock hand chooses which
// key to drop when it is full. Go's parsed keys cannot be wiped while another call may
// hold them: a dropped key is left to the garbage collector.
type cache struct {
	keys sync.Map // the ID of an entry to its *key
	mu   sync.Mutex
	ring [cachedKeys]uint64 // IDs
	hand int
}

func (c *cache) get(id uint64) *key {
	value, _ := c.keys.Load(id)
	k, _ := value.(*key)
	return k
}

func (c *cache) add(id uint64, k *key) {
	if _, loaded := c.keys.LoadOrStore(id, k); loaded {
		return // another call was faster
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for range len(c.ring) {
		if victim := c.get(c.ring[c.hand]); victim == nil || !victim.recentlyUsed.Swap(false) {
			break
		}
		c.hand = (c.hand + 1) % len(c.ring)
	}
	c.keys.Delete(c.ring[c.hand])
	c.ring[c.hand] = id
	c.hand = (c.hand + 1) % len(c.ring)
}

// privateKey returns the private key in a slot, ready for use.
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
	record, err := d.log.read(e.location)
	id := e.id
	d.mu.RUnlock()
	if err != nil {
		return nil, d.opError(op, hsm.ErrStorage, "the key's record does not read: "+err.Error())
	}
	k, err := parseAndWipeRecord(record)
	if err != nil {
		return nil, d.opError(op, hsm.ErrStorage, "the key's record does not parse")
	}
	d.mu.RLock()
	defer d.mu.RUnlock()
	if e := d.entries.Get(slot); e != nil && e.id == id { // otherwise it was deleted meanwhile
		d.cache.add(id, k)
	}
	return k, nil
}

// parseAndWipeRecord reads the private key out of a record and wipes the record.
func parseAndWipeRecord(record []byte) (*key, error) {
	defer secret.Wipe(record)
	r, err := decodeKey(record[1:])
	if err != nil {
		return nil, err
	}
	return decodePrivate(r.keyType, r.private)
}
