package envelope

import (
	"cmp"
	"container/list"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// cache holds the data keys that are unwrapped or being loaded. Concurrent callers that need the same data
// key wait for a single load, so that the custodian receives only one request.
//
// Data keys are reference-counted. A caller acquires a key, calls await, uses the key and releases it. A
// key is wiped once it has been evicted and has no references. Methods whose names end in Locked require
// the caller to hold mu.
//
// A data key encrypts ("seals") values, and is itself persisted in wrapped form as a row of the [Store].
// Loading a new key means wrapping and storing it. Loading an existing key means reading and unwrapping it.
// A restore of the store can remove rows, so the Sealer that generated a key repeatedly runs a row check,
// which writes the row again if it is missing. See rows.go.
type cache struct {
	capacity          int
	maxAge            time.Duration
	maxUses, maxBytes uint64
	now               func() time.Time

	checkRow func(context.Context, *dataKey) error // runs a row check; set to Sealer.checkRow

	mu        sync.Mutex
	byID      map[[16]byte]*dataKey
	generated map[*dataKey]struct{} // keys that this sealer generated and has not wiped, even if evicted
	lru       list.List             // loaded keys, most recently used first
	sealing   *dataKey              // key for new values; nil if the next value needs a new key
	closed    bool
}

// These are the defaults of Config.CacheKeys and Config.KeyAge.
const (
	defaultCacheKeys = 1000
	defaultKeyAge    = time.Hour
)

func newCache(config Config) *cache {
	return &cache{
		capacity: cmp.Or(config.CacheKeys, defaultCacheKeys), maxAge: cmp.Or(config.KeyAge, defaultKeyAge),
		maxUses: cmp.Or(config.KeyUses, MaxUses), maxBytes: cmp.Or(config.KeyBytes, MaxBytes),
		now: time.Now, byID: map[[16]byte]*dataKey{}, generated: map[*dataKey]struct{}{},
	}
}

// sealAction is what the caller of acquireForSeal has to do before it seals.
type sealAction int

const (
	actionNone  sealAction = iota
	actionStore            // the data key is new: call Sealer.storeInBackground
	actionCheck            // the last check of its row is too old: call Sealer.checkRow
)

// acquireForSeal acquires the data key for new values, and counts a value of n bytes against its limits. It
// generates a new data key if there is none, or if the current one has expired or would exceed maxBytes.
func (c *cache) acquireForSeal(n uint64) (d *dataKey, action sealAction, err error) {
	if n > c.maxBytes {
		return nil, actionNone, fmt.Errorf("envelope: a value of %d bytes exceeds the limit of %d: use NewWriter",
			n, c.maxBytes)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	if current := c.sealing; current != nil && (n > c.maxBytes-current.bytes || c.timeLeft(current, now) <= 0) {
		c.evictLocked(current) // also clears c.sealing
	}
	switch {
	case c.sealing == nil:
		if err := c.generateSealingKeyLocked(); err != nil {
			return nil, actionNone, err
		}
		action = actionStore
	case c.sealing.isCheckDue(now):
		action = actionCheck
	}
	d = c.sealing
	d.bytes += n
	c.acquireLocked(d)
	return d, action, nil
}

// generateSealingKeyLocked generates a data key, adds it to the cache and sets c.sealing to it.
func (c *cache) generateSealingKeyLocked() error {
	key := secret.Random(keySize)
	id, err := deriveID(key)
	if err != nil {
		return err
	}
	d, err := c.addLocked(id)
	if err != nil {
		return err
	}
	d.key = key
	c.sealing = d
	c.generated[d] = struct{}{}
	return nil
}

// acquireForOpen acquires the data key with the given ID. If missing is true, the key was not cached or had
// expired, and the caller must call load.
func (c *cache) acquireForOpen(id [16]byte) (d *dataKey, missing bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d, cached := c.byID[id]
	if cached && c.timeLeft(d, c.now()) <= 0 {
		c.evictLocked(d)
		cached = false
	}
	if !cached {
		if d, err = c.addLocked(id); err != nil {
			return nil, false, err
		}
	}
	c.acquireLocked(d)
	return d, !cached, nil
}

// addLocked adds an entry for a data key that has yet to be loaded. The entry starts with one reference,
// which load releases.
func (c *cache) addLocked(id [16]byte) (*dataKey, error) {
	if c.closed {
		return nil, errClosed
	}
	d := &dataKey{id: id, ready: make(chan struct{}), refs: 1, cachedAt: c.now()}
	d.expiryTimer = time.AfterFunc(min(c.maxAge, ageCheckInterval), func() { c.evictIfExpired(d) })
	c.byID[id] = d
	return d, nil
}

// addToLRU adds a newly loaded data key to the LRU list, and evicts the least recently used keys if the
// cache is over capacity. It never evicts d or c.sealing.
//
// A key counts towards the capacity only once it has loaded. A forged value with an unknown key ID
// therefore cannot displace a genuine key.
func (c *cache) addToLRU(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.evicted {
		return
	}
	d.lruElement = c.lru.PushFront(d)
	for e := c.lru.Back(); c.lru.Len() > c.capacity && e != d.lruElement; {
		oldest := e.Value.(*dataKey)
		e = e.Prev()
		if oldest != c.sealing {
			c.evictLocked(oldest)
		}
	}
}

// acquireLocked adds a reference to d and counts one operation against maxUses.
func (c *cache) acquireLocked(d *dataKey) {
	if d.lruElement != nil {
		c.lru.MoveToFront(d.lruElement)
	}
	d.refs++
	d.uses++
	if d.uses >= c.maxUses {
		c.evictLocked(d) // the new reference delays the wipe until this operation has finished
	}
}

// evictLocked removes a data key from the cache. If this sealer stored the key and is still open, the key's
// row is checked once more before the key is wiped.
func (c *cache) evictLocked(d *dataKey) {
	if d.evicted {
		return
	}
	d.evicted = true
	d.expiryTimer.Stop()
	delete(c.byID, d.id)
	if d.lruElement != nil {
		c.lru.Remove(d.lruElement)
	}
	if c.sealing == d {
		c.sealing = nil
	}
	c.scheduleCheckLocked(d, 0) // no delay; a scheduled check holds a reference, which postpones the wipe
	c.wipeIfUnusedLocked(d)
}

// wipeIfUnusedLocked wipes a data key that is neither in the cache nor in use.
func (c *cache) wipeIfUnusedLocked(d *dataKey) {
	if d.evicted && d.refs == 0 {
		d.key.Wipe()
		d.valueAEAD = nil
		delete(c.generated, d)
	}
}

// ageCheckInterval is how often the age of a data key is checked. A single timer for the whole age
// would not count the time for which the machine sleeps.
const ageCheckInterval = time.Minute

// timeLeft returns the time until a data key expires.
func (c *cache) timeLeft(d *dataKey, now time.Time) time.Duration {
	return c.maxAge - elapsed(d.cachedAt, now)
}

// elapsed returns the time between since and now by the monotonic clock or the wall clock, whichever is
// longer, because the monotonic clock stops while the machine sleeps. Round(0) strips the monotonic
// reading.
func elapsed(since, now time.Time) time.Duration {
	return max(now.Sub(since), now.Round(0).Sub(since.Round(0)))
}

// evictIfExpired evicts a data key that has expired. Otherwise it restarts the key's expiry timer.
func (c *cache) evictIfExpired(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if left := c.timeLeft(d, c.now()); left <= 0 {
		c.evictLocked(d)
	} else if !d.evicted {
		d.expiryTimer.Reset(min(left, ageCheckInterval))
	}
}

func (c *cache) evict(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evictLocked(d)
}

// release drops a reference to d. Dropping the last reference to an evicted key wipes it.
func (c *cache) release(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.refs--
	c.wipeIfUnusedLocked(d)
}

// load calls fetch and publishes the data key, or the error, to all callers that await d. It ignores the
// cancellation of ctx, because one caller that gives up must not make the others fail.
func (c *cache) load(ctx context.Context, d *dataKey, fetch func(context.Context) (*secret.Bytes, error)) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyTimeout)
	defer cancel()
	defer close(d.ready)
	defer c.release(d)
	key, err := fetch(ctx)
	if err != nil {
		d.err = err
		c.evict(d) // evict before the waiting callers wake up, so that a retry starts a new load
		return
	}
	d.key = key
	d.valueAEAD, err = valueCipher(key)
	if err != nil {
		d.err = err
		c.evict(d)
		return
	}
	c.addToLRU(d)
}

// await waits until an acquired data key is loaded. On error, it releases the caller's reference.
func (c *cache) await(ctx context.Context, d *dataKey) (*dataKey, error) {
	select {
	case <-d.ready:
	case <-ctx.Done():
		c.release(d)
		return nil, context.Cause(ctx)
	}
	if d.err != nil {
		c.release(d)
		return nil, d.err
	}
	return d, nil
}
