package lastuse

import (
	"hash/maphash"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// shards is how many parts a table has, each with its own lock. A use waits at most for the work on one part.
const shards = 64

// Event is a caller's request for one version of a key.
type Event struct {
	Key     string           `cbor:"1,keyasint"`
	Version uint64           `cbor:"2,keyasint"`
	At      int64            `cbor:"3,keyasint"` // Unix milliseconds, by the clock of the node that was asked
	Caller  string           `cbor:"4,keyasint"`
	Kind    local.CallerKind `cbor:"5,keyasint"`
	Verb    fsm.Verbs        `cbor:"6,keyasint"`
	// Refused is set if the version was not enabled.
	Refused bool `cbor:"7,keyasint,omitempty"`
	// DeleteAfter is the version's time of destruction, if its deletion was pending. It tells one deletion from the next.
	DeleteAfter int64 `cbor:"8,keyasint,omitempty"`
}

type versionName struct {
	key    string
	number uint64
}

// table has the last event of a bounded number of versions. When it is full, it forgets the oldest events.
type table struct {
	perShard int
	seed     maphash.Seed
	shards   [shards]shard
}

type shard struct {
	mu        sync.Mutex
	events    map[versionName]*Event
	forgotten int64 // the time of the newest event that was dropped
}

func newTable(capacity int) *table {
	t := &table{perShard: capacity / shards, seed: maphash.MakeSeed()}
	for i := range t.shards {
		t.shards[i].events = map[versionName]*Event{}
	}
	return t
}

func (t *table) shardOf(name versionName) *shard {
	return &t.shards[(maphash.String(t.seed, name.key)+name.number)%shards]
}

// put replaces the event of a version. It allocates only for a version that the table lacks.
func (t *table) put(e Event) {
	name := versionName{e.Key, e.Version}
	s := t.shardOf(name)
	s.mu.Lock()
	defer s.mu.Unlock()
	kept := s.events[name]
	if kept == nil {
		if len(s.events) >= t.perShard {
			s.forgetOldest()
		}
		kept = &Event{Key: strings.Clone(e.Key)} // the name may be part of a large request
		s.events[versionName{kept.Key, e.Version}] = kept
	}
	e.Key = kept.Key
	*kept = e
}

// forgetOldest drops an eighth of the events at once, so that few uses pay for the sorting.
func (s *shard) forgetOldest() {
	times := make([]int64, 0, len(s.events))
	for _, e := range s.events {
		times = append(times, e.At)
	}
	slices.Sort(times)
	limit := times[len(times)/8]
	maps.DeleteFunc(s.events, func(_ versionName, e *Event) bool { return e.At <= limit })
	s.forgotten = max(s.forgotten, limit)
}

func (t *table) get(name versionName) (Event, bool) {
	s := t.shardOf(name)
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.events[name]; e != nil {
		return *e, true
	}
	return Event{}, false
}

// all yields the events in no order. It holds no lock while it yields.
func (t *table) all(yield func(Event) bool) {
	var part []Event
	for i := range t.shards {
		s := &t.shards[i]
		part = part[:0]
		s.mu.Lock()
		for _, e := range s.events {
			part = append(part, *e)
		}
		s.mu.Unlock()
		for _, e := range part {
			if !yield(e) {
				return
			}
		}
	}
}

// forgotten returns the time of the newest event that was dropped, or 0.
func (t *table) forgotten() (newest int64) {
	for i := range t.shards {
		s := &t.shards[i]
		s.mu.Lock()
		newest = max(newest, s.forgotten)
		s.mu.Unlock()
	}
	return newest
}
