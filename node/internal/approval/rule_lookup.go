package approval

import (
	"github.com/keycustodian/keycustodian/fsm"
)

// FindVersionOwner returns the name of the key to which version belongs, if this node has pinned a rule
// for that key that requires approval. Callers use it to prevent such a key from being imported under
// another name, which would bypass the rule.
//
// version may be incomplete, and need not be in the replicated state. A match of any one identifying
// field is enough, such as the public key, the blob, or the ID of the request that created the version.
// See [versionHashes].
func (r *PinnedRules) FindVersionOwner(version *fsm.Version) (name string, ok bool) {
	hashes := versionHashes(version)
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, hash := range hashes {
		if owner, ok := r.ownerByHash[hash]; ok {
			return owner, true
		}
	}
	return "", false
}

// KeysRequiringApproval returns the sorted names of the keys whose newest rule requires approval, either
// in view or as pinned on this node. The two can differ, for example after a restore from a backup that
// is older than the rule.
func (r *PinnedRules) KeysRequiringApproval(view *fsm.View) (names []string) {
	for _, name := range r.keysWithRules(view) {
		// Either rule may be nil, in which case it requires no approval.
		r.mu.RLock()
		pinnedRecord := r.byName[name].latest()
		r.mu.RUnlock()
		if pinnedRecord.RequiresApproval() || view.Rule(name).RequiresApproval() {
			names = append(names, name)
		}
	}
	return names
}
