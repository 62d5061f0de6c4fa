package vault

import (
	"context"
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
// not look up the key for each of them.
type recent struct {
	mu   sync.Mutex
	keys map[string]seen
}

type seen struct {
	key api.Key
	at  time.Time
}

func (r *recent) forget(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.keys, name)
}

// keyFor returns a function that gives the key of a request, for the use of a version. It looks
// the key up at most once, and not at all for the newest version of a key that it remembers. So
// min_encryption_version holds at once for all older ones.
func (s *server) keyFor(ctx context.Context, name string) func(version uint32) (api.Key, error) {
	s.recent.mu.Lock()
	known, ok := s.recent.keys[name]
	s.recent.mu.Unlock()
	ok = ok && time.Since(known.at) < recentTime
	look := sync.OnceValues(func() (api.Key, error) { return s.remember(ctx, name) })
	return func(version uint32) (api.Key, error) {
		if v, usable := agent.Version(known.key, version); ok && usable && v.Number == known.key.Newest {
			return known.key, nil
		}
		return look()
	}
}

// remember looks a key up, and remembers it.
func (s *server) remember(ctx context.Context, name string) (api.Key, error) {
	now := time.Now()
	key, err := s.key(ctx, name)
	if err != nil {
		s.recent.forget(name)
		return key, err
	}
	s.recent.mu.Lock()
	defer s.recent.mu.Unlock()
	if s.recent.keys == nil || len(s.recent.keys) >= maxRecent {
		s.recent.keys = map[string]seen{}
	}
	s.recent.keys[name] = seen{key, now}
	return key, nil
}
