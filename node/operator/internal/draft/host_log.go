package draft

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// hostLogProblems checks that either all nodes use a host log, or none does. A host log is the replicated log of a host
// program, which embedded nodes can use instead of their own Raft log.
//
// A new cluster uses a host log if any of its nodes does, and so does one that is restored without a survivor.
// codes identifies the new nodes, and states holds their responses, by name.
func (dr *Drafter) hostLogProblems(
	target targetCluster, codes []nodecode.Code, states map[string]api.SetupState,
) (all []string) {
	clusterID := dr.Trust.File.Cluster.ID // empty for a new cluster
	usesHostLog, acceptsEitherLog := target.usesHostLog, clusterID == "" || target.acceptsEitherLog
	for _, state := range states {
		usesHostLog = usesHostLog || (acceptsEitherLog && state.HostLog != nil)
	}
	for name, state := range states {
		switch hostLog := state.HostLog; {
		case state.Member: // a member of 0.8.0 does not report its log
		case hostLog == nil && usesHostLog:
			all = append(all, "node "+name+": other nodes use a host program's Raft log, "+
				"but this node does not: run it in the same host program")
		case hostLog == nil: // neither the node nor the cluster uses a host log
		case !usesHostLog:
			all = append(all, "node "+name+": it uses a host program's Raft log, but the cluster has its own log: "+
				"all nodes must use the same kind of log")
		case hostLog.Cluster != "" && hostLog.Cluster != clusterID:
			all = append(all, fmt.Sprintf("the host program's Raft log already contains the cluster %.32q, "+
				"and cannot hold a second one: use servers with empty logs (docs/repair/restore.md)", hostLog.Cluster))
		case clusterID == "":
			all = append(all, missingServerProblems(hostLog, codes)...)
		}
	}
	slices.Sort(all)
	return slices.Compact(all) // nodes that share a host log yield the same problems
}

// withVoterFirst returns codes, beginning with a node that can create the cluster. On a host log, that node must become
// the leader, which a non-voter cannot. The order is unchanged if the first node does not respond, which a later check
// reports.
func (dr *Drafter) withVoterFirst(ctx context.Context, codes []nodecode.Code) []nodecode.Code {
	if len(codes) == 1 {
		return codes
	}
	state, err := dr.QuerySetupState(ctx, joiningMember(codes[0]).Endpoint, nil)
	if err != nil {
		return codes
	}
	i := slices.IndexFunc(codes, func(c nodecode.Code) bool { return !safety.IsHostNonvoter(state.HostLog, c.Name) })
	if i <= 0 {
		return codes
	}
	return slices.Concat(codes[i:i+1], codes[:i], codes[i+1:])
}

// missingServerProblems returns a problem for each server of the host program that is missing from codes. Such a
// server might run a build that cannot read the first log entry of the new cluster.
func missingServerProblems(h *api.HostLog, codes []nodecode.Code) (problems []string) {
	for _, s := range h.Servers {
		if !slices.ContainsFunc(codes, func(c nodecode.Code) bool { return c.Name == s.Name }) {
			problems = append(problems, fmt.Sprintf("the host program's server %.63q must be included: %s",
				s.Name, hints.For(cause.HostServerOmitted)))
		}
	}
	return problems
}
