package local

import (
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// ReplacementName returns the name of the node that has replaced member id, or "" if there is none.
//
// When a member's machine is lost, operators run "nodectl device replace --replaces". That opens a
// provision ceremony, which loads the DKEK into another node's device. A reshare follows, in which
// that node takes the lost member's place as a holder. The lost member stays in the member table
// until operators remove it. Messages about that member should then advise its removal, not its repair.
//
// A replacement is reported only during that time: while id is still a member, but is not a holder of the
// current sharing. The name comes from the provision ceremony, so the result is also "" once that ceremony has
// been evicted from the state.
func ReplacementName(view *fsm.View, id dkek.NodeID) (name string) {
	sharing, hasSharing := view.ProvenSharing()
	_, isMember := view.Member(id)
	if !hasSharing || !isMember {
		return ""
	}
	if isHolder := sharing.Plan.HolderIndex(id) >= 0; isHolder {
		return ""
	}
	// CeremoniesExceptKeyUses skips the ceremonies that approve key operations, which can be numerous.
	for c := range view.CeremoniesExceptKeyUses() {
		if c.Kind != fsm.CeremonyProvision || c.Outcome != fsm.OutcomeSuccess || len(c.Recipients) != 1 {
			continue
		}
		// c.Open is the encoded ceremony request. Its Successor describes the reshare that follows.
		request, err := fsm.ParseCeremonyRequest(c.Open)
		if err == nil && request.Successor != nil && request.Successor.Replaced == id {
			name = MemberName(view, c.Recipients[0]) // the node whose device was provisioned
		}
	}
	return name
}
