package approval

import (
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// NewestIn returns the operator set to which the signed changes in view lead from [PinnedOperators.Current]. It pins
// nothing, so it reflects the removal of an operator even before the node has pinned that, or if its disk is full.
func (p *PinnedOperators) NewestIn(view *fsm.View) fsm.OperatorSet {
	newest := p.Current()
	for record := range view.OperatorChanges(newest.Number + 1) {
		next, err := fsm.VerifyOperatorChange(newest, record)
		if err != nil {
			break
		}
		newest = next
	}
	return newest
}

// EncodeMissingChains returns the encoded chain of each key whose newest pinned rule is missing from view, in the
// order of the keys' names.
func (r *PinnedRules) EncodeMissingChains(view *fsm.View) (chains [][]byte, _ error) {
	r.mu.RLock()
	names := slices.Sorted(maps.Keys(r.byName))
	r.mu.RUnlock()
	for _, name := range names {
		pinned := r.missingFromView(view, name)
		if pinned == nil {
			continue
		}
		chain, err := local.WireEncoder.Marshal(pinned.Chain)
		if err != nil {
			return nil, err
		}
		chains = append(chains, chain)
	}
	return chains, nil
}
