package vault

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// cacheTTL is how long a cached key or health probe is valid. A rotation made elsewhere may
	// take this long to be noticed.
	cacheTTL = time.Second
	// maxCachedKeys is the capacity of the cache. When the cache is full, all entries are evicted.
	maxCachedKeys = 1000
)

// keyCache briefly caches key metadata, so that a program that signs frequently does not cause a lookup for each
// signature. A nil *keyCache, which a node uses, caches nothing.
type keyCache struct {
	mu   sync.Mutex
	keys map[string]cachedKey
}

type cachedKey struct {
	key       api.Key
	fetchedAt time.Time
}

func (r *keyCache) evict(name string) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.keys, name)
}

func (r *keyCache) get(name string) (api.Key, bool) {
	if r == nil {
		return api.Key{}, false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	entry, ok := r.keys[name]
	return entry.key, ok && time.Since(entry.fetchedAt) < cacheTTL
}

func (r *keyCache) put(name string, entry cachedKey) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.keys == nil || len(r.keys) >= maxCachedKeys {
		r.keys = map[string]cachedKey{}
	}
	r.keys[name] = entry
}

// keyLookup memoises the lookup of a request's key.
type keyLookup struct {
	mu              sync.Mutex
	key             api.Key
	err             error
	cached, fetched bool // whether keyCache had the key, and whether the custodian has been called
}

// keyFor returns the request's key for an operation with the given version, where 0 means the newest. It looks the key
// up at most once per request. The server's cache is used only for the newest version, so a change of
// min_encryption_version applies to older versions immediately.
func (q *request) keyFor(version uint32) (api.Key, error) {
	s, l := q.server, &q.keyLookup
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.cached && !l.fetched {
		l.key, l.cached = s.keyCache.get(q.key)
	}
	if v, usable := agent.Version(l.key, version); l.cached && usable && v.Number == l.key.Newest {
		return l.key, nil
	}

	if !l.fetched {
		now := time.Now()
		key, err := s.lookUpKey(q.http.Context(), q.key)
		if l.fetched, l.err = true, err; err != nil {
			s.keyCache.evict(q.key)
		} else {
			l.key = key
			s.keyCache.put(q.key, cachedKey{key, now})
		}
	}
	return l.key, l.err
}
