package restore

import (
	"bytes"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// findSuperseded calls found for each signer's newest state that is superseded on the word of one other signer. states
// are the base and the states that were merged into it. A forged state can claim to contain any other, so the merge has
// not seen the keys and the restrictions of such a state.
//
// A genuine change looks the same until a second member has signed it, so only the operators can decide.
func (c *collector) findSuperseded(ctx context.Context, states []state, found func(state)) error {
	checked := map[*source]bool{}
	for _, s := range states {
		witness := c.findWitness(s.source)
		var witnessView *fsm.View
		// Without a witness as the limit, the result has every other signer's newest state, newest first.
		for _, other := range c.findBypassed(s.source, nil /* witness */) {
			isSame := func(s state) bool { return s.statement.Hash == other.statement.Hash }
			if i := slices.IndexFunc(states, isSame); i >= 0 {
				if other == witness {
					witnessView = states[i].view
				}
				continue
			}
			if witnessView != nil && hasAuditHead(witnessView, other.head) {
				continue // both s and the witness would have to be forged
			}
			view, err := c.load(ctx, other)
			if err != nil {
				return err
			}
			if witnessView != nil && witnessView.Contains(view) {
				continue
			}
			if other == witness {
				witnessView = view
			}
			if !checked[other] {
				checked[other] = true
				found(state{other, view})
			}
		}
	}
	return nil
}

// findLostVersions returns the names of the enabled and disabled versions in view that none of states retains.
func findLostVersions(view *fsm.View, states []state) (names []string) {
	for key := range view.Keys("" /* prefix */, "" /* after */) {
		for version := range view.Versions(key.ID) {
			isInUse := version.State == fsm.Enabled || version.State == fsm.Disabled
			retains := func(s state) bool { return retainsVersion(s.view, key.Name, version) }
			if isInUse && !slices.ContainsFunc(states, retains) {
				names = append(names, versionName(key, version))
			}
		}
	}
	return names
}

// retainsVersion reports whether view has the material of old, a version of the named key in an earlier state.
func retainsVersion(view *fsm.View, name string, old *fsm.Version) bool {
	key, ok := view.Key(name)
	if !ok {
		return false
	}
	kept, ok := view.Version(key.ID, old.N)
	if !ok || !kept.State.Live() || kept.Material.Fingerprint() != old.Material.Fingerprint() {
		return false
	}
	if blob := kept.BlobUnder(old.Material.KCV); blob != nil {
		return bytes.Equal(blob, old.Material.Blob)
	}
	// Only a rekey replaces a blob, and nobody can check the new one without the DKEK.
	sharing, hasDKEK := view.ProvenSharing()
	return hasDKEK && sharing.KCV != old.Material.KCV
}
