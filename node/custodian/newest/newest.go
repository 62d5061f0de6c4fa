// Package newest records the newest version of each key that an agent has seen, in any of its protocols. A handler
// compares cached keys and the results of lagging nodes with it, so that the agent does not return to an older version.
package newest

import (
	"sync"
	"sync/atomic"
)

// Source is implemented by a custodian that records the versions in its responses.
type Source interface{ SeenVersions() *Versions }

// Of returns the versions that custodian records, or an empty set if it is not a [Source].
func Of(custodian any) *Versions {
	if source, ok := custodian.(Source); ok {
		return source.SeenVersions()
	}
	return new(Versions)
}

// Versions maps the names of rotated keys to their newest versions. It is safe for concurrent use. The zero value is
// empty, and a nil *Versions records nothing.
type Versions struct {
	mu        sync.Mutex
	byName    map[string]uint32
	rotations atomic.Uint64
}

// Rotations returns a counter that rises whenever a newer version of any key is recorded.
func (v *Versions) Rotations() uint64 { return v.rotations.Load() }

// Get returns the newest version that was recorded for a key, or 0.
func (v *Versions) Get(name string) uint32 {
	if v == nil {
		return 0
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.byName[name]
}

// Record stores a version of a key, unless a newer one is known.
func (v *Versions) Record(name string, version uint32) {
	if v == nil || version <= 1 {
		return
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.byName == nil {
		v.byName = map[string]uint32{}
	}
	if version > v.byName[name] {
		v.byName[name] = version
		v.rotations.Add(1)
	}
}

// Forget deletes a key's entry if it is version, which a repair of the cluster has lost. v must not be nil.
func (v *Versions) Forget(name string, version uint32) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.byName[name] == version {
		delete(v.byName, name)
	}
}
