package approval

import (
	"github.com/keycustodian/keycustodian/fsm"
)

// FindVersionOwner returns the name of the key with a rule of which this node has pinned a version. Any part of
// the version is enough: its request, its public key or its blob. The state need not have it.
func (r *PinnedRules) FindVersionOwner(version *fsm.Version) (name string, ok bool) {
	hashes := versionHashes(version)
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, hash := range hashes {
		if name, ok := r.ownerByHash[hash]; ok {
			return name, true
		}
	}
	return "", false
}

// KeysRequiringApproval returns the names of the keys that need approvals, by the state or by this node's pins.
func (r *PinnedRules) KeysRequiringApproval(view *fsm.View) (names []string) {
	for _, name := range r.keysWithRules(view) {
		r.mu.RLock()
		pinned := r.byName[name].latest()
		r.mu.RUnlock()
		if pinned.RequiresApproval() || view.Rule(name).RequiresApproval() {
			names = append(names, name)
		}
	}
	return names
}
