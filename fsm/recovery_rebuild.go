package fsm

import (
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A rebuild replaces a cluster with a new one, into which the operators import the old cluster's DKEK
// and the wrapped keys from its backup. The new cluster is created with [Policy.Rebuilding] set, which
// blocks operations that would interfere with the import. For example, key names cannot be reused, so
// a newly generated key could take the name of a key that is still to be imported. The operators end
// the rebuild by approving a [Proposal] that turns the setting off.

// rebuildSince is the first command version that has [Cluster.RebuiltFrom] and [Policy.Rebuilding].
const rebuildSince = 12

// MaxRebuiltFrom is the maximum length of [Cluster.RebuiltFrom]. All members must agree on it, so
// raising it requires a new command version.
const MaxRebuiltFrom = 16

// Rebuilding reports whether [Policy.Rebuilding] is set in the current policy.
func (v *View) Rebuilding() bool { return v.clusterRow != nil && v.clusterRow.Policy.Rebuilding }

// validateRebuild checks b.RebuiltFrom, which lists the IDs of the old clusters that the new one
// replaces. The list must be non-empty if and only if b starts a rebuild.
func (b *Init) validateRebuild() *Error {
	namesClusters := len(b.RebuiltFrom) > 0
	if len(b.RebuiltFrom) > MaxRebuiltFrom || b.Policy.Rebuilding != namesClusters {
		return refuse(BadRequest,
			"a rebuild must specify 1 to %d previous clusters; any other new cluster must specify none", MaxRebuiltFrom)
	}
	for i, id := range b.RebuiltFrom {
		if id == (dkek.ClusterID{}) || id == b.Cluster || slices.Contains(b.RebuiltFrom[:i], id) {
			return refuse(BadRequest,
				"invalid previous cluster ID %v: must not be zero, a duplicate or the new cluster's ID", id)
		}
	}
	return nil
}

// checkNotRebuilding returns an error if the cluster is being rebuilt.
func (v *View) checkNotRebuilding() *Error {
	if !v.Rebuilding() {
		return nil
	}
	return refuse(WrongState,
		"the cluster is being rebuilt: to finish, the operators must repeat nodectl cluster setup --from")
}

// checkRebuildRestrictions returns an error if a ceremony request:
//
//   - generates a DKEK, imports unwrapped keys or exports a key during a rebuild;
//   - proposes to start a rebuild, which only [Init] can do; or
//   - sets [Proposal.EndsRebuild] without ending a rebuild, or ends one without setting it. The flag
//     ensures that the approvers are warned.
func (t *txn) checkRebuildRestrictions(req *CeremonyRequest) *Error {
	// A dealing plan generates a DKEK unless it starts from a previous sharing or from share files.
	// Import and Export are set in requests to import unwrapped keys and to export a key.
	generatesDKEK := req.Plan != nil && req.Plan.Previous == dkek.Hash{} && len(req.Files) == 0
	if generatesDKEK || req.Import != nil || req.Export != nil {
		return t.checkNotRebuilding()
	}

	proposal := req.Proposal // the new operators and policy, if the request changes them
	if proposal == nil {
		return nil
	}
	if proposal.Policy.Rebuilding && !t.Rebuilding() {
		return refuse(WrongState, "the cluster is not being rebuilt, and only a new cluster can begin a rebuild")
	}
	turnsOff := t.Rebuilding() && !proposal.Policy.Rebuilding
	if proposal.EndsRebuild != turnsOff {
		return refuse(BadRequest,
			"malformed request: invalid policy change: "+
				"EndsRebuild must be set if, and only if, the change turns Policy.Rebuilding off")
	}
	return nil
}
