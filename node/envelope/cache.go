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

// cache has the data keys that are unwrapped or being unwrapped. Callers that need a data key
// which is being unwrapped wait for it, so that the custodian is asked only once.
type cache struct {
	capacity          int
	maxAge            time.Duration
	maxUses, maxBytes uint64
	now               func() time.Time

	checkRow func(context.Context, *dataKey) error // see Sealer.checkRow

	mu        sync.Mutex
	byID      map[[16]byte]*dataKey
	generated map[*dataKey]struct{} // those that this sealer made and has not wiped
	lru       list.List             // the unwrapped ones, the last used first
	sealing   *dataKey              // the one for new values; nil where the next value needs a new one
	closed    bool
}

func newCache(config Config) *cache {
	return &cache{
		capacity: cmp.Or(config.CacheKeys, 1000), maxAge: cmp.Or(config.KeyAge, time.Hour),
		maxUses: cmp.Or(config.KeyUses, MaxUses), maxBytes: cmp.Or(config.KeyBytes, MaxBytes),
		now: time.Now, byID: map[[16]byte]*dataKey{}, generated: map[*dataKey]struct{}{},
	}
}

// sealAction is what the caller of acquireForSeal has to do before it seals.
type sealAction int

const (
	actionNone  sealAction = iota
	actionStore            // the data key is new: call fill
	actionCheck            // the last check of its row is too old: call Sealer.checkRow
)

// acquireForSeal returns the data key for new values and counts a value of n bytes on it.
func (c *cache) acquireForSeal(n uint64) (d *dataKey, action sealAction, err error) {
	if n > c.maxBytes {
		return nil, actionNone, fmt.Errorf("envelope: a value of %d bytes is longer than %d: use NewWriter", n, c.maxBytes)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	if d = c.sealing; d != nil && (n > c.maxBytes-d.bytes || c.timeLeft(d, now) <= 0) {
		c.evictLocked(d)
	}
	switch {
	case c.sealing == nil:
		action = actionStore
		key := secret.Random(keySize)
		id, err := deriveID(key)
		if err != nil {
			return nil, actionNone, err
		}
		if d, err = c.addLocked(id); err != nil {
			return nil, actionNone, err
		}
		d.key, c.sealing = key, d
		c.generated[d] = struct{}{}
	case d.isCheckDue(now):
		action = actionCheck
	}
	d.bytes += n
	c.acquireLocked(d)
	return d, action, nil
}

// acquireForOpen returns the data key with this ID and counts a value on it. Where missing is
// true, it was not in the cache and the caller must call fill.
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

// addLocked puts a data key that is not fetched yet into the cache. Its first user is the caller of
// fill.
func (c *cache) addLocked(id [16]byte) (*dataKey, error) {
	if c.closed {
		return nil, errClosed
	}
	d := &dataKey{id: id, ready: make(chan struct{}), refs: 1, cachedAt: c.now()}
	d.expiryTimer = time.AfterFunc(min(c.maxAge, ageCheckInterval), func() { c.evictIfExpired(d) })
	c.byID[id] = d
	return d, nil
}

// addToLRU makes room for a data key that has just been unwrapped. Doing so earlier would let
// forged IDs push out data keys that are in use.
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

func (c *cache) acquireLocked(d *dataKey) {
	if d.lruElement != nil {
		c.lru.MoveToFront(d.lruElement)
	}
	d.refs++
	if d.uses++; d.uses >= c.maxUses {
		c.evictLocked(d) // it is wiped only after this use
	}
}

// evictLocked removes a data key from the cache.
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
	c.scheduleCheckLocked(d, 0)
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

// timeLeft is how long a data key may stay in the cache.
func (c *cache) timeLeft(d *dataKey, now time.Time) time.Duration {
	return c.maxAge - elapsed(d.cachedAt, now)
}

// elapsed also uses the wall clock, because the monotonic clock stops while the machine sleeps.
func elapsed(since, now time.Time) time.Duration {
	return max(now.Sub(since), now.Round(0).Sub(since.Round(0)))
}

// evictIfExpired drops a data key that is too old, or sets the time of the next check.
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

func (c *cache) release(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.refs--
	c.wipeIfUnusedLocked(d)
}

// load fetches a data key for all callers that wait for it, or gives them the error. Their
// contexts do not cancel it: each ends only the wait of its own caller.
func (c *cache) load(ctx context.Context, d *dataKey, fetch func(context.Context) (*secret.Bytes, error)) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyTimeout)
	defer cancel()
	defer close(d.ready)
	defer c.release(d)
	key, err := fetch(ctx)
	if err == nil {
		d.key = key
		d.valueAEAD, err = valueCipher(key)
	}
	if err != nil {
		d.err = err
		c.evict(d) // before the waiting callers get the error and try again
		return
	}
	c.addToLRU(d)
}

// await waits until a data key is fetched. After an error it has released the data key.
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
