package httpapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// configurationWarnings warns about weaknesses in the configuration of the members and the cluster.
func configurationWarnings(w *warnings, view *fsm.View, cluster *fsm.Cluster, status *api.Status) {
	// Somebody who works alone has chosen to do without other people, and perhaps without other machines. Warnings
	// about that, or about the model of card, would never clear. nodectl states what the set-up survives instead.
	worksAlone := safety.WorksAlone(status)
	for _, m := range local.SortedMembers(view) {
		weakness := causes.WithoutUntestedExport(cmp.Or(m.Device, &fsm.Device{}).Weakness)
		isStatedAsRisk := worksAlone && causes.IsInherentWeakness(weakness)
		if weakness != "" && !isStatedAsRisk {
			w.addCause(api.TopicWeakness, causes.FromWeakness(weakness), "%s: %s", m.Name, weakness)
		}
		// SealKept lists the weaknesses in how the member stores its seal secret, which encrypts its shares.
		for _, weakness := range strings.Split(m.SealKept, local.SealWeaknessSeparator) {
			if weakness != "" {
				w.addCause(api.TopicWeakness, api.CauseSealSecretWeak, "%s: the seal secret: %s", m.Name, weakness)
			}
		}
	}
	storedDKEKWarning(w, status)
	memberCount := view.Count(fsm.TableMembers)
	if !worksAlone || memberCount > 1 {
		w.addIf(api.TopicWeakness, memberCount < minProductionMembers,
			"the cluster has only %d of the 3 nodes that it needs to tolerate losing one. "+
				"To add nodes, see docs/tasks/members.md", memberCount)
		proven, hasDKEK := view.ProvenSharing()
		w.addIf(api.TopicWeakness, hasDKEK && proven.Plan.Origin == dkek.Single,
			"a single machine has held the whole DKEK: once several nodes hold shares, "+
				"replace the DKEK and generate new keys (docs/tasks/rekey.md)")
	}
	if !worksAlone {
		soleEscrowWarning(w, status)
		eitherEscrowWarning(w, cluster, status)
		operatorWarnings(w, cluster)
	}
}

// soleEscrowWarning warns if colleagues have joined an operator who can still recover every key alone. The status
// lists the files of a DKEK until a rekey has removed the last key that is wrapped under it.
func soleEscrowWarning(w *warnings, status *api.Status) {
	i := slices.IndexFunc(status.DKEK.Files, func(files api.DKEKFiles) bool { return len(files.People) == 1 })
	if i >= 0 && status.Operators > 1 {
		w.addf(api.TopicWeakness, "%s alone can still recover every key, with an escrow from when there was one "+
			"operator: replace the DKEK, and give the new escrow to several people (docs/tasks/rekey.md)",
			status.DKEK.Files[i].People[0])
	}
}

// eitherEscrowWarning warns if the policy now requires several approvals, which an older escrow lets one person bypass.
func eitherEscrowWarning(w *warnings, cluster *fsm.Cluster, status *api.Status) {
	opensForEither := func(files api.DKEKFiles) bool { return len(files.People) == 2 && files.Threshold == 1 }
	if i := slices.IndexFunc(status.DKEK.Files, opensForEither); i >= 0 && cluster.Operators.Approvals > 1 {
		w.addf(api.TopicWeakness, "%s alone can still recover every key, with an escrow from when one approval "+
			"was enough: replace the DKEK (docs/tasks/rekey.md)", strings.Join(status.DKEK.Files[i].People, " or "))
	}
}

// operatorWarnings warns if one operator can act alone, or if the loss of one would block the others.
func operatorWarnings(w *warnings, cluster *fsm.Cluster) {
	operators, approvals := len(cluster.Operators.Operators), cluster.Operators.Approvals
	w.addIf(api.TopicWeakness, approvals == 1,
		"a single operator can extract every key, because ceremonies require only one approval. %s",
		hints.For(cause.OneApproval))
	w.addIf(api.TopicWeakness, operators > 1 && !cluster.Policy.DualControl,
		"dual control is off: one operator can add clients and nodes, and destroy a key immediately. %s",
		hints.For(cause.NoDualControl))
	w.addIf(api.TopicWeakness, operators > 2 && approvals == 1 && cluster.Policy.DualControl,
		"dual control does not restrain an operator while only one approval is required: %s",
		hints.For(cause.FewApprovals, 2))
	w.addIf(api.TopicWeakness, approvals == operators,
		"losing one operator key would block all ceremonies, because every operator (%d in total) must approve. %s",
		operators, hints.For(cause.NoSpareOperator))
}
