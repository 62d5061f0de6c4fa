package approval

import (
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A restored state normally extends what a node has pinned, and the node then pins the rest as usual. The functions in
// this file serve the two exceptions: a blank node, which has no pins, and a held node, which may drop some.

// PinRestored replaces the pinned operators with the history in state, which must have passed [fsm.View.Validate].
func (p *PinnedOperators) PinRestored(state *fsm.View) error {
	var sets []fsm.OperatorSet
	for record := range state.OperatorChanges(1) {
		sets = append(sets, record.Set)
	}
	cluster, _ := state.Cluster()
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.saveLocked(sets, cluster.Policy.DualControl)
}

// KeysMissingRules returns the sorted names of the keys whose newest pinned rule is not among their rules in view.
func (r *PinnedRules) KeysMissingRules(view *fsm.View) []string {
	r.mu.RLock()
	names := slices.Sorted(maps.Keys(r.byName))
	r.mu.RUnlock()
	return slices.DeleteFunc(names, func(name string) bool { return r.missingFromView(view, name) == nil })
}

// DropPinnedRule deletes what is pinned for the named key. It must be called before [LoadPinnedRules].
func DropPinnedRule(n *local.Node, keyName string) error {
	return n.Files().Remove(ruleFileName(keyName))
}
