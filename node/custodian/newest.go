package custodian

import (
	"sync"
	"sync/atomic"
)

// NewestVersions maps the names of rotated keys to the newest versions that an agent has seen, in any of its protocols.
// A handler compares cached keys and the results of lagging nodes with it, so that the agent does not return to an
// older version.
//
// It is safe for concurrent use. The zero value is empty, and a nil *NewestVersions records nothing.
type NewestVersions struct {
	mu        sync.Mutex
	byName    map[string]uint32
	rotations atomic.Uint64
}

// Rotations returns a counter that rises whenever a newer version of any key is recorded.
func (v *NewestVersions) Rotations() uint64 { return v.rotations.Load() }

// Get returns the newest version that was recorded for a key, or 0.
func (v *NewestVersions) Get(name string) uint32 {
	if v == nil {
		return 0
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.byName[name]
}

// Record stores a version of a key, unless a newer one is known.
func (v *NewestVersions) Record(name string, version uint32) {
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
func (v *NewestVersions) Forget(name string, version uint32) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.byName[name] == version {
		delete(v.byName, name)
	}
}
