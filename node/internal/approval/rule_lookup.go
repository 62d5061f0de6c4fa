package approval

import (
	"github.com/keycustodian/keycustodian/fsm"
)

// Owner returns the name of the key with a rule of which this node has pinned a version. Any part of
// the version is enough: its request, its public key or its blob. The state need not have it.
func (r *Rules) Owner(version *fsm.Version) (name string, ok bool) {
	hashes := versionHashes(version)
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, hash := range hashes {
		if name, ok := r.byHash[hash]; ok {
			return name, true
		}
	}
	return "", false
}

// Demanding returns the names of the keys that need approvals, by the state or by this node's pins.
func (r *Rules) Demanding(view *fsm.View) (names []string) {
	for _, name := range r.names(view) {
		r.mu.RLock()
		pinned := r.byName[name].newest()
		r.mu.RUnlock()
		if pinned.RequiresApproval() || view.Rule(name).RequiresApproval() {
			names = append(names, name)
		}
	}
	return names
}
