package clustercmd

import (
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// findPendingRemovals reports embedded members whose servers have left the host program's Raft configuration.
// Such a member, which the messages call a custodian, is due to be removed from this cluster as well.
func (e *examination) findPendingRemovals() {
	if e.bestStatus == nil {
		return
	}
	for _, m := range e.bestStatus.Members {
		if m.Removal == nil {
			continue
		}
		what := "the node's server has left the host program's Raft cluster"
		fix := "bring the server back, and add it to the host program's Raft cluster again; " +
			"only if it never comes back: nodectl cluster remove " +
			m.Name
		switch r := m.Removal; {
		case r.Prevented != "":
			what += "; the custodian stays a member, since it cannot be removed: " + r.Prevented
			fix = "bring the server back, and add it to the host program's Raft cluster again; " +
				"or correct what prevents the removal"
		case r.At != nil:
			what += "; the custodian will be removed at " + words.Time(*r.At) + ", unless the server comes back"
		default:
			what += "; the custodian will be removed, unless the server comes back"
		}
		e.report(devicecmd.VerdictWarning, m.Name, "removal", what, fix)
	}
}
