package vault

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// keyCacheTTL is how long a key is remembered for signing. A version that others add may
	// be used that much later.
	keyCacheTTL = time.Second
	// maxCachedKeys is how many keys are remembered. When it is reached, all are forgotten.
	maxCachedKeys = 1000
)

// keyCache remembers keys for a short time, so that a program that makes many signatures does
// not look up the key for each of them. It is nil at a node, and then remembers nothing.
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
	return entry.key, ok && time.Since(entry.fetchedAt) < keyCacheTTL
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

// keyLookup is what one request knows of its key.
type keyLookup struct {
	mu              sync.Mutex
	key             api.Key
	err             error
	cached, fetched bool // key is from recent, or from the custodian
}

// keyFor returns the key of a request, for the use of a version. It looks the key up at most once, and not at all for
// the newest version of a key that the server remembers. So min_encryption_version holds at once for all older ones.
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
