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
	size              int
	age               time.Duration
	maxUses, maxBytes uint64
	now               func() time.Time

	check func(context.Context, *dataKey) error // see Sealer.check

	mu      sync.Mutex
	held    map[[16]byte]*dataKey
	made    map[*dataKey]struct{} // those that this sealer made and has not wiped
	recent  list.List             // the unwrapped ones, the last used first
	sealing *dataKey              // the one for new values; nil where the next value needs a new one
	closed  bool
}

func newCache(config Config) *cache {
	return &cache{
		size: cmp.Or(config.CacheKeys, 1000), age: cmp.Or(config.KeyAge, time.Hour),
		maxUses: cmp.Or(config.KeyUses, MaxUses), maxBytes: cmp.Or(config.KeyBytes, MaxBytes),
		now: time.Now, held: map[[16]byte]*dataKey{}, made: map[*dataKey]struct{}{},
	}
}

// task is what the caller of forSealing has to do before it seals.
type task int

const (
	nothing task = iota
	fill         // the data key is new: call fill
	check        // the last check of its row is too old: call Sealer.check
)

// forSealing returns the data key for new values and counts a value of n bytes on it.
func (c *cache) forSealing(n uint64) (d *dataKey, before task, err error) {
	if n > c.maxBytes {
		return nil, nothing, fmt.Errorf("envelope: a value of %d bytes is longer than %d: use NewWriter", n, c.maxBytes)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	if d = c.sealing; d != nil && (n > c.maxBytes-d.bytes || c.left(d, now) <= 0) {
		c.drop(d)
	}
	switch {
	case c.sealing == nil:
		before = fill
		key := secret.Random(keySize)
		id, err := idOf(key)
		if err != nil {
			return nil, nothing, err
		}
		if d, err = c.add(id); err != nil {
			return nil, nothing, err
		}
		d.key, c.sealing = key, d
		c.made[d] = struct{}{}
	case d.isDue(now):
		before = check
	}
	d.bytes += n
	c.use(d)
	return d, before, nil
}

// forOpening returns the data key with this ID and counts a value on it. Where missing is
// true, it was not in the cache and the caller must call fill.
func (c *cache) forOpening(id [16]byte) (d *dataKey, missing bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d, there := c.held[id]
	if there && c.left(d, c.now()) <= 0 {
		c.drop(d)
		there = false
	}
	if !there {
		if d, err = c.add(id); err != nil {
			return nil, false, err
		}
	}
	c.use(d)
	return d, !there, nil
}

// add puts a data key that is not fetched yet into the cache. Its first user is the caller of
// fill.
func (c *cache) add(id [16]byte) (*dataKey, error) {
	if c.closed {
		return nil, errClosed
	}
	d := &dataKey{id: id, ready: make(chan struct{}), users: 1, made: c.now()}
	d.age = time.AfterFunc(min(c.age, ageCheckInterval), func() { c.expire(d) })
	c.held[id] = d
	return d, nil
}

// arrived makes room for a data key that has just been unwrapped. Doing so earlier would let
// forged IDs push out data keys that are in use.
func (c *cache) arrived(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.gone {
		return
	}
	d.place = c.recent.PushFront(d)
	for e := c.recent.Back(); c.recent.Len() > c.size && e != d.place; {
		oldest := e.Value.(*dataKey)
		e = e.Prev()
		if oldest != c.sealing {
			c.drop(oldest)
		}
	}
}

func (c *cache) use(d *dataKey) {
	if d.place != nil {
		c.recent.MoveToFront(d.place)
	}
	d.users++
	if d.uses++; d.uses >= c.maxUses {
		c.drop(d) // it is wiped only after this use
	}
}

// drop removes a data key from the cache.
func (c *cache) drop(d *dataKey) {
	if d.gone {
		return
	}
	d.gone = true
	d.age.Stop()
	delete(c.held, d.id)
	if d.place != nil {
		c.recent.Remove(d.place)
	}
	if c.sealing == d {
		c.sealing = nil
	}
	c.watch(d, 0)
	c.wipe(d)
}

// wipe wipes a data key that is neither in the cache nor in use.
func (c *cache) wipe(d *dataKey) {
	if d.gone && d.users == 0 {
		d.key.Wipe()
		d.values = nil
		delete(c.made, d)
	}
}

// ageCheckInterval is how often the age of a data key is checked. A single timer for the whole age
// would not count the time for which the machine sleeps.
const ageCheckInterval = time.Minute

// left is how long a data key may stay in the cache.
func (c *cache) left(d *dataKey, now time.Time) time.Duration { return c.age - elapsed(d.made, now) }

// elapsed also uses the wall clock, because the monotonic clock stops while the machine sleeps.
func elapsed(since, now time.Time) time.Duration {
	return max(now.Sub(since), now.Round(0).Sub(since.Round(0)))
}

// expire drops a data key that is too old, or sets the time of the next check.
func (c *cache) expire(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if left := c.left(d, c.now()); left <= 0 {
		c.drop(d)
	} else if !d.gone {
		d.age.Reset(min(left, ageCheckInterval))
	}
}

func (c *cache) forget(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.drop(d)
}

func (c *cache) release(d *dataKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d.users--
	c.wipe(d)
}

// fill fetches a data key for all callers that wait for it, or gives them the error. Their
// contexts do not cancel it: each ends only the wait of its own caller.
func (c *cache) fill(ctx context.Context, d *dataKey, fetch func(context.Context) (*secret.Bytes, error)) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyTimeout)
	defer cancel()
	defer close(d.ready)
	defer c.release(d)
	key, err := fetch(ctx)
	if err == nil {
		d.key = key
		d.values, err = valueCipher(key)
	}
	if err != nil {
		d.err = err
		c.forget(d) // before the waiting callers get the error and try again
		return
	}
	c.arrived(d)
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
