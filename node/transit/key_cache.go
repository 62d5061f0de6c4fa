package transit

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

const (
	// cacheTTL is how long a cached key or health probe is valid. A rotation made elsewhere may
	// take this long to be noticed.
	cacheTTL = time.Second
	// maxCachedKeys is the capacity of the cache. When the cache is full, all entries are evicted.
	maxCachedKeys = 1000
)

// keyCache briefly caches key metadata, so that a program that signs frequently does not cause a lookup for each
// signature. A nil *keyCache caches nothing. The cache is nil when a node, and not the agent, serves the Vault API.
type keyCache struct {
	mu   sync.Mutex
	keys map[string]cachedKey
}

type cachedKey struct {
	key       api.Key
	fetchedAt time.Time
}

func (c *keyCache) evict(name string) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.keys, name)
}

func (c *keyCache) get(name string) (api.Key, bool) {
	if c == nil {
		return api.Key{}, false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	entry, ok := c.keys[name]
	return entry.key, ok && time.Since(entry.fetchedAt) < cacheTTL
}

func (c *keyCache) put(name string, entry cachedKey) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.keys == nil || len(c.keys) >= maxCachedKeys {
		c.keys = map[string]cachedKey{}
	}
	c.keys[name] = entry
}

// keyLookup memoises the lookup of the key named in one HTTP request, so that the items of a batch share it.
// Both cached and fetched are set if the cache had the key, but its entry could not be used for the requested version.
type keyLookup struct {
	mu      sync.Mutex
	key     api.Key
	err     error
	cached  bool // the server's keyCache had the key
	fetched bool // the key has been requested from the cluster, and err is the outcome
}

// keyFor returns the metadata of the request's key for an operation with the given version, where 0 means the newest.
// It queries the cluster at most once per request.
//
// An entry in the server's cache is used only if the requested version is the newest and is enabled. Any other version
// requires fresh metadata, so that a change of min_encryption_version (Vault's setting for the oldest version that may
// encrypt or sign) applies immediately.
func (q *request) keyFor(version uint32) (api.Key, error) {
	cache, lookup := q.server.keyCache, &q.keyLookup
	lookup.mu.Lock()
	defer lookup.mu.Unlock()
	seen := q.server.seen.Get(q.keyName)
	if !lookup.cached && !lookup.fetched {
		lookup.key, lookup.cached = cache.get(q.keyName)
		// Evicting the entry after a rotation would not suffice, because a slower lookup could store it again.
		lookup.cached = lookup.cached && lookup.key.Newest >= seen
	}
	requested, enabled := custodian.Version(lookup.key, version)
	if lookup.cached && enabled && requested.Number == lookup.key.Newest {
		return lookup.key, nil
	}
	if lookup.fetched {
		return lookup.key, lookup.err
	}

	now := time.Now()
	ctx, wasStale := custodian.WithStaleTracking(q.http.Context())
	key, err := q.server.lookUpKey(ctx, q.keyName)
	lookup.fetched, lookup.err = true, err
	if err != nil {
		cache.evict(q.keyName)
		return lookup.key, err
	}
	if key.Newest < seen && !wasStale() {
		q.server.seen.Forget(q.keyName, seen)
	}
	lookup.key = key
	cache.put(q.keyName, cachedKey{key: key, fetchedAt: now})
	return key, nil
}
