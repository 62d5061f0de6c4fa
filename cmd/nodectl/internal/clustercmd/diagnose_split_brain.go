package clustercmd

import (
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// findSplitBrain looks for nodes that missed another node's restore, and so have a lower incarnation
// number. It returns true if they have a quorum of their own. Embedded nodes that use their host program's Raft log
// are ignored, because there a lower incarnation only means that the node lags.
func (e *examination) findSplitBrain() bool {
	var newest, outdated *api.Status
	var known []*api.Status
	for _, probe := range e.probes {
		if st := probe.status; st != nil && st.HostLog == nil && st.Cluster.Incarnation > 0 {
			known = append(known, st)
			if newest == nil || st.Cluster.Incarnation > newest.Cluster.Incarnation {
				newest = st
			}
		}
	}

	// Select one outdated node, preferring one that has a quorum.
	for _, st := range known {
		// A node that follows the same leader is merely waiting for the snapshot.
		sameLeader := st.Leader != "" && st.Leader == newest.Leader
		missedRestore := st.Cluster.Incarnation < newest.Cluster.Incarnation && !sameLeader
		if missedRestore && (outdated == nil || st.Quorum) {
			outdated = st
		}
	}
	if outdated == nil {
		return false
	}

	what := fmt.Sprintf("%s has been restored, but %s still has the previous state",
		newest.Node.Name, outdated.Node.Name)
	if outdated.Quorum {
		e.report(devicecmd.VerdictBroken, noNode, "cluster",
			what+" with a quorum: there are two clusters, and each may lack the other's keys and revocations",
			`wipe no device, and see "If the lost nodes return" in `+restorePage)
	} else if !e.bestStatus.Quorum {
		e.report(devicecmd.VerdictBroken, noNode, "cluster", what,
			"to finish the restore, the operators must repeat nodectl cluster restore: "+restorePage)
	}
	return outdated.Quorum
}
