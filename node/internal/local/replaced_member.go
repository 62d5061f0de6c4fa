package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// ReplacementName returns the name of the node whose device was filled in place of that of a member
// (device replace --replaces). It returns "" if there is none, or if the member holds a share
// again. Such a member is to be removed, and gets no share.
func ReplacementName(view *fsm.View, id dkek.NodeID) (by string) {
	proven, ok := view.ProvenSharing()
	if _, member := view.Member(id); !ok || !member || proven.Plan.HolderIndex(id) >= 0 {
		return ""
	}
	for c := range view.CeremoniesButUses() {
		if c.Kind != fsm.CeremonyProvision || c.Outcome != fsm.OutcomeSuccess || len(c.Recipients) != 1 {
			continue
		}
		if open, err := fsm.ParseCeremonyRequest(c.Open); err == nil && open.Successor != nil && open.Successor.Replaced == id {
			by = MemberName(view, c.Recipients[0])
		}
	}
	return by
}
