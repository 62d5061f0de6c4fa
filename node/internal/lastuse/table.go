package lastuse

import (
	"hash/maphash"
	"maps"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// shardCount is the number of shards in a table. Each has its own lock, so a key operation waits for at most one shard.
const shardCount = 64

// Event is a caller's request for one version of a key.
type Event struct {
	Key     string           `cbor:"1,keyasint"`
	Version uint64           `cbor:"2,keyasint"`
	At      int64            `cbor:"3,keyasint"` // Unix milliseconds, by the clock of the receiving node
	Caller  string           `cbor:"4,keyasint"`
	Kind    local.CallerKind `cbor:"5,keyasint"`
	Verb    fsm.Verbs        `cbor:"6,keyasint"`
	// Refused is set if the version was not enabled.
	Refused bool `cbor:"7,keyasint,omitempty"`
	// DeleteAfter is the time at which the version was to be destroyed, if its deletion was pending. It distinguishes
	// a cancelled deletion from a later one.
	DeleteAfter int64 `cbor:"8,keyasint,omitempty"`
}

type versionName struct {
	key    string
	number uint64
}

// nameHash replaces a versionName as a map key. It has 128 bits and random seeds, so collisions can be ignored.
type nameHash [2]uint64

// entry is the stored form of an Event. A table can be large, so an entry has no pointers for the garbage collector
// to scan. Instead of strings, it has offsets into the buffer shard.names.
type entry struct {
	version         uint64
	at, deleteAfter int64
	// The key's name is names[keyStart:callerStart], and the caller's name is names[callerStart:callerEnd].
	keyStart, callerStart, callerEnd uint32
	verb                             fsm.Verbs
	kind                             local.CallerKind
	refused                          bool
}

// table holds the latest event for a bounded number of key versions. A full shard evicts its oldest events.
type table struct {
	shardCapacity int
	seeds         [2]maphash.Seed
	shards        [shardCount]shard
}

// shard is one part of a table. Callers of its methods must hold mu.
type shard struct {
	mu            sync.Mutex
	events        map[nameHash]entry
	names         []byte // the concatenated key and caller names that the entries refer to
	newestEvicted int64  // the time of the newest event that was evicted
}

func newTable(capacity int) *table {
	t := &table{shardCapacity: capacity / shardCount, seeds: [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}}
	for i := range t.shards {
		t.shards[i].events = map[nameHash]entry{}
	}
	return t
}

// shardOf returns the shard for a key version, and the version's map key in that shard. Adding the version number to
// the hash distinguishes the versions of a key, and spreads them over the shards.
func (t *table) shardOf(name versionName) (*shard, nameHash) {
	hash := nameHash{maphash.String(t.seeds[0], name.key) + name.number, maphash.String(t.seeds[1], name.key)}
	return &t.shards[hash[0]%shardCount], hash
}

// put stores e, replacing any previous event for the same version. It reports whether e is a repeat: the previous
// event is less than repeatSaveInterval older, and concerns the same deletion, if any.
func (t *table) put(e Event) (isRepeat bool) {
	s, hash := t.shardOf(versionName{e.Key, e.Version})
	s.mu.Lock()
	defer s.mu.Unlock()
	stored, exists := s.events[hash]
	if !exists && len(s.events) >= t.shardCapacity {
		s.evictOldest()
	}
	// If the caller is the same as last time, the stored names are reused, and nothing is allocated.
	if !exists || string(s.names[stored.callerStart:stored.callerEnd]) != e.Caller {
		s.growNames(len(e.Key) + len(e.Caller))
		stored.keyStart = uint32(len(s.names))
		s.names = append(s.names, e.Key...)
		stored.callerStart = uint32(len(s.names))
		s.names = append(s.names, e.Caller...)
		stored.callerEnd = uint32(len(s.names))
	}
	s.events[hash] = entry{
		version: e.Version, at: e.At, deleteAfter: e.DeleteAfter, verb: e.Verb, kind: e.Kind, refused: e.Refused,
		keyStart: stored.keyStart, callerStart: stored.callerStart, callerEnd: stored.callerEnd,
	}
	return exists && stored.deleteAfter == e.DeleteAfter && e.At-stored.at < repeatSaveInterval.Milliseconds()
}

// event converts an entry of this shard back to an Event.
func (s *shard) event(e entry) Event {
	return Event{
		Key:     string(s.names[e.keyStart:e.callerStart]),
		Caller:  string(s.names[e.callerStart:e.callerEnd]),
		Version: e.version, At: e.at, DeleteAfter: e.deleteAfter, Verb: e.verb, Kind: e.kind, Refused: e.refused,
	}
}

// growNames ensures that s.names has capacity for size more bytes. If it must reallocate, it drops the names that
// are no longer referenced and updates the entries' offsets.
func (s *shard) growNames(size int) {
	if len(s.names)+size <= cap(s.names) {
		return
	}
	needed := size
	for _, e := range s.events {
		needed += int(e.callerEnd - e.keyStart)
	}
	names := make([]byte, 0, 2*needed)
	for hash, e := range s.events {
		start, keyLen := uint32(len(names)), e.callerStart-e.keyStart
		names = append(names, s.names[e.keyStart:e.callerEnd]...)
		e.keyStart, e.callerStart, e.callerEnd = start, start+keyLen, uint32(len(names))
		s.events[hash] = e
	}
	s.names = names
}

// evictOldest evicts at least the oldest eighth of the events, to amortise the cost of sorting.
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
	stored, ok := s.events[hash]
	return s.event(stored), ok
}

// all yields the events in no particular order. It holds no lock while it yields.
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

// newestEvicted returns the time of the newest event that was evicted, or 0 if there is none.
func (t *table) newestEvicted() (newest int64) {
	for i := range t.shards {
		s := &t.shards[i]
		s.mu.Lock()
		newest = max(newest, s.newestEvicted)
		s.mu.Unlock()
	}
	return newest
}
