package draft

import (
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/api"
)

// hostLogProblems checks that either all nodes use the replicated log of a host program, or none does. hosted reports
// whether the existing cluster uses such a log. states holds the responses of the new nodes, by name.
func (dr *Drafter) hostLogProblems(
	hosted bool, codes []nodecode.Code, states map[string]api.SetupState,
) (all []string) {
	cluster := dr.Trust.File.Cluster.ID
	for _, state := range states {
		hosted = hosted || (cluster == "" && state.HostLog != nil)
	}
	for name, state := range states {
		switch h := state.HostLog; {
		case state.Member, cluster != "" && state.Settings == nil: // a node older than 0.5.0 does not report its log
		case h == nil && hosted:
			all = append(all, "node "+name+": unlike others, it is not on a host's log, or is older than 0.5.0")
		case h == nil:
		case !hosted:
			all = append(all, "node "+name+": it is on a host's log, and the cluster has its own")
		case h.Cluster != "" && h.Cluster != cluster:
			all = append(all, fmt.Sprintf("the host's log already has the cluster %.32q, and cannot have a second: "+
				"see docs/repair/repair-host.md", h.Cluster))
		case cluster == "":
			all = append(all, missingServerProblems(h, codes)...)
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// missingServerProblems returns a problem for each server of the host program that is missing from codes. Such a
// server might run a build that cannot read the first log entry of the new cluster.
func missingServerProblems(h *api.HostLog, codes []nodecode.Code) (problems []string) {
	for _, s := range h.Servers {
		if !slices.ContainsFunc(codes, func(c nodecode.Code) bool { return c.Name == s.Name }) {
			problems = append(problems, fmt.Sprintf(
				"the host also has the server %.63q: run nodectl node prepare there, and add its code", s.Name))
		}
	}
	return problems
}
