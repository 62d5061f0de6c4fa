package vault

import (
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// recentTime is how long a key is remembered for signing. A version that others add may
	// be used that much later.
	recentTime = time.Second
	// maxRecent is how many keys are remembered. When it is reached, all are forgotten.
	maxRecent = 1000
)

// recent remembers keys for a short time, so that a program that makes many signatures does
// not look up the key for each of them. It is nil at a node, and then remembers nothing.
type recent struct {
	mu   sync.Mutex
	keys map[string]seen
}

type seen struct {
	key api.Key
	at  time.Time
}

func (r *recent) forget(name string) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.keys, name)
}

func (r *recent) get(name string) (api.Key, bool) {
	if r == nil {
		return api.Key{}, false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	known, ok := r.keys[name]
	return known.key, ok && time.Since(known.at) < recentTime
}

func (r *recent) put(name string, known seen) {
	if r == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.keys == nil || len(r.keys) >= maxRecent {
		r.keys = map[string]seen{}
	}
	r.keys[name] = known
}

// lookedUp is what one request knows of its key.
type lookedUp struct {
	mu                sync.Mutex
	key               api.Key
	err               error
	remembered, fresh bool // key is from recent, or from the custodian
}

// keyFor returns the key of a request, for the use of a version. It looks the key up at most once, and not at all for
// the newest version of a key that the server remembers. So min_encryption_version holds at once for all older ones.
func (q *request) keyFor(version uint32) (api.Key, error) {
	s, l := q.server, &q.lookedUp
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.remembered && !l.fresh {
		l.key, l.remembered = s.recent.get(q.key)
	}
	if v, usable := agent.Version(l.key, version); l.remembered && usable && v.Number == l.key.Newest {
		return l.key, nil
	}
	if !l.fresh {
		now := time.Now()
		key, err := s.key(q.http.Context(), q.key)
		if l.fresh, l.err = true, err; err != nil {
			s.recent.forget(q.key)
		} else {
			l.key = key
			s.recent.put(q.key, seen{key, now})
		}
	}
	return l.key, l.err
}
