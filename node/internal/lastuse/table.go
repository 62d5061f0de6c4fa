package lastuse

import (
	"hash/maphash"
	"maps"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// shardCount is how many parts a table has, each with its own lock. A use waits at most for the work on one part.
const shardCount = 64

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

// nameHash stands for a versionName. It has 128 bits under random seeds, so that collisions can be ignored.
type nameHash [2]uint64

// entry is an Event without pointers, so that the garbage collector need not read it.
type entry struct {
	version          uint64
	at, deleteAfter  int64
	key, caller, end uint32 // where the names begin and end in shard.names
	verb             fsm.Verbs
	kind             local.CallerKind
	refused          bool
}

// table has the last event of a bounded number of versions. When it is full, it forgets the oldest events.
type table struct {
	perShard int
	seeds    [2]maphash.Seed
	shards   [shardCount]shard
}

type shard struct {
	mu            sync.Mutex
	events        map[nameHash]entry
	names         []byte // of the events' keys and callers
	newestEvicted int64  // the time of the newest event that was dropped
}

func newTable(capacity int) *table {
	t := &table{perShard: capacity / shardCount, seeds: [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}}
	for i := range t.shards {
		t.shards[i].events = map[nameHash]entry{}
	}
	return t
}

func (t *table) shardOf(name versionName) (*shard, nameHash) {
	hash := nameHash{maphash.String(t.seeds[0], name.key) + name.number, maphash.String(t.seeds[1], name.key)}
	return &t.shards[hash[0]%shardCount], hash
}

// put replaces the event of a version.
func (t *table) put(e Event) {
	s, hash := t.shardOf(versionName{e.Key, e.Version})
	s.mu.Lock()
	defer s.mu.Unlock()
	n, exists := s.events[hash]
	if !exists && len(s.events) >= t.perShard {
		s.evictOldest()
	}
	if !exists || string(s.names[n.caller:n.end]) != e.Caller {
		s.growNames(len(e.Key) + len(e.Caller))
		n.key = uint32(len(s.names))
		s.names = append(append(s.names, e.Key...), e.Caller...)
		n.caller, n.end = n.key+uint32(len(e.Key)), uint32(len(s.names))
	}
	s.events[hash] = entry{e.Version, e.At, e.DeleteAfter, n.key, n.caller, n.end, e.Verb, e.Kind, e.Refused}
}

func (s *shard) event(n entry) Event {
	key, caller := string(s.names[n.key:n.caller]), string(s.names[n.caller:n.end])
	return Event{key, n.version, n.at, caller, n.kind, n.verb, n.refused, n.deleteAfter}
}

// growNames makes room for size more bytes of names. If it has to copy them, it drops those that no event has any more.
func (s *shard) growNames(size int) {
	if len(s.names)+size <= cap(s.names) {
		return
	}
	for _, n := range s.events {
		size += int(n.end - n.key)
	}
	names := make([]byte, 0, 2*size)
	for hash, n := range s.events {
		start := uint32(len(names))
		names = append(names, s.names[n.key:n.end]...)
		n.key, n.caller, n.end = start, start+n.caller-n.key, uint32(len(names))
		s.events[hash] = n
	}
	s.names = names
}

// evictOldest drops an eighth of the events at once, so that few uses pay for the sorting.
func (s *shard) evictOldest() {
	times := make([]int64, 0, len(s.events))
	for _, e := range s.events {
		times = append(times, e.at)
	}
	slices.Sort(times)
	limit := times[len(times)/8]
	maps.DeleteFunc(s.events, func(_ nameHash, e entry) bool { return e.at <= limit })
	s.newestEvicted = max(s.newestEvicted, limit)
}

func (t *table) get(name versionName) (Event, bool) {
	s, hash := t.shardOf(name)
	s.mu.Lock()
	defer s.mu.Unlock()
	n, ok := s.events[hash]
	return s.event(n), ok
}

// all yields the events in no order. It holds no lock while it yields.
func (t *table) all(yield func(Event) bool) {
	var part []Event
	for i := range t.shards {
		s := &t.shards[i]
		part = part[:0]
		s.mu.Lock()
		for _, e := range s.events {
			part = append(part, s.event(e))
		}
		s.mu.Unlock()
		for _, e := range part {
			if !yield(e) {
				return
			}
		}
	}
}

// newestEvicted returns the time of the newest event that was dropped, or 0.
func (t *table) newestEvicted() (newest int64) {
	for i := range t.shards {
		s := &t.shards[i]
		s.mu.Lock()
		newest = max(newest, s.newestEvicted)
		s.mu.Unlock()
	}
	return newest
}
