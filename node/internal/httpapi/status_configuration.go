package httpapi

import (
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// configurationWarnings warns about weaknesses in the configuration of the members and the cluster.
func configurationWarnings(w *warnings, view *fsm.View, cluster *fsm.Cluster) {
	for _, m := range local.SortedMembers(view) {
		if m.Device != nil && m.Device.Weakness != "" {
			w.addCause(api.TopicWeakness, causes.FromWeakness(m.Device.Weakness), "%s: %s", m.Name, m.Device.Weakness)
		}
		// SealKept lists the weaknesses in how the member stores its seal secret, which encrypts its shares.
		for _, weakness := range strings.Split(m.SealKept, local.SealWeaknessSeparator) {
			if weakness != "" {
				w.addCause(api.TopicWeakness, api.CauseSealSecretWeak, "%s: the seal secret: %s", m.Name, weakness)
			}
		}
	}
	memberCount := view.Count(fsm.TableMembers)
	w.addIf(api.TopicWeakness, memberCount < minProductionMembers,
		"the cluster has only %d of the 3 nodes needed for production, and cannot tolerate losing one. "+
			"To add nodes, see docs/tasks/members.md", memberCount)
	proven, hasDKEK := view.ProvenSharing()
	w.addIf(api.TopicWeakness, hasDKEK && proven.Plan.Origin == dkek.Single, safety.SingleHostWarning)
	operators, approvals := len(cluster.Operators.Operators), cluster.Operators.Approvals
	w.addIf(api.TopicWeakness, approvals == 1,
		"a single operator can extract every key, because ceremonies require only one approval. "+
			"Once there are three operators, run nodectl operator policy --approvals 2 --wait")
	w.addIf(api.TopicWeakness, operators > 1 && !cluster.Policy.DualControl,
		"dual control is off: one operator can add clients and nodes, and destroy a key immediately. "+
			"To turn it on, run nodectl operator policy --dual-control --wait")
	w.addIf(api.TopicWeakness, approvals == 1 && cluster.Policy.DualControl,
		"dual control does not restrain an operator while only one approval is required: "+
			"run nodectl operator policy --approvals 2 --wait")
	w.addIf(api.TopicWeakness, approvals == operators,
		"losing one operator key would block all ceremonies, because every operator (%d in total) must approve. "+
			"Add a spare operator with nodectl operator add FILE.pub --wait",
		operators)
}
