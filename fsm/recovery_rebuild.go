package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// rebuildSince is the first command version that has [Cluster.RebuiltFrom] and [Policy.Rebuilding].
const rebuildSince = 12

// MaxRebuiltFrom is how many former IDs a cluster can have. A larger value needs a new command version.
const MaxRebuiltFrom = 16

// Rebuilding tells whether the policy in force has that setting.
func (v *View) Rebuilding() bool { return v.clusterRow != nil && v.clusterRow.Policy.Rebuilding }

func (b *Init) validateRebuild() *Error {
	if len(b.RebuiltFrom) > MaxRebuiltFrom || b.Policy.Rebuilding != (len(b.RebuiltFrom) > 0) {
		return refuse(BadRequest, "a rebuild, and only a rebuild, names 1 to %d former clusters", MaxRebuiltFrom)
	}
	for i, id := range b.RebuiltFrom {
		if id == (dkek.ClusterID{}) || id == b.Cluster || slices.Contains(b.RebuiltFrom[:i], id) {
			return refuse(BadRequest, "former cluster %v: want distinct IDs of other clusters", id)
		}
	}
	return nil
}

// checkNotRebuilding refuses what has to wait for the end of a rebuild.
func (v *View) checkNotRebuilding() *Error {
	if !v.Rebuilding() {
		return nil
	}
	return refuse(WrongState, "the cluster is being rebuilt: to finish, the operators repeat nodectl cluster setup --from")
}

// checkRebuildRestrictions refuses a ceremony that begins a rebuild, ends one without saying so, or has to wait for its end.
func (t *txn) checkRebuildRestrictions(o *CeremonyRequest) *Error {
	generatesDKEK := o.Plan != nil && o.Plan.Previous == dkek.Hash{} && len(o.Files) == 0
	switch p := o.Proposal; {
	case generatesDKEK || o.Import != nil || o.Export != nil:
		return t.checkNotRebuilding()
	case p == nil:
	case p.Policy.Rebuilding && !t.Rebuilding():
		return refuse(WrongState, "the cluster is not being rebuilt, and only a new cluster can begin a rebuild")
	case p.EndsRebuild != (t.Rebuilding() && !p.Policy.Rebuilding):
		return refuse(BadRequest, "a proposal sets EndsRebuild if it turns Policy.Rebuilding off, and only then")
	}
	return nil
}
