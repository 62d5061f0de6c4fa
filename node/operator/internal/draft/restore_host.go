package draft

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// This file has what a restore does differently if its nodes use the Raft log of a host program.

// hostRestoreSince is the first command version whose builds apply a restore in a host program's log.
const hostRestoreSince = 15

// checkNeedsRestore returns an error if the survivors' cluster is working. It sets r.host.
func (r *restorer) checkNeedsRestore() error {
	isRolledBack := false
	for _, s := range r.evidence.Survivors {
		if host := s.Report.HostLog; host != nil {
			r.host, isRolledBack = host, isRolledBack || host.RolledBack
		} else if s.Report.HasLeader {
			return session.NewBlocked(session.GuardObstacle, hints.For(cause.ClusterHasLeader),
				fmt.Errorf("%s has a leader, so the cluster is working", s.Name))
		}
	}
	if r.host == nil || isRolledBack {
		return nil
	}
	hint := hints.For(cause.HostNotRolledBack)
	if len(r.codes) > 0 {
		hint = hints.For(cause.HostRestoreCutShort)
	}
	return session.NewBlocked(session.GuardObstacle, hint,
		errors.New("no member has detected a rollback of the host program's log, so the cluster needs no restore"))
}

// restoreAgainAdvice returns what makes the nodes of p accept another restore.
func restoreAgainAdvice(p *engine.ReviewedPlan) string {
	if p.RestoreTerms().Hosted {
		return "restore the host program from a backup"
	}
	return hints.For(cause.NodesNotHeld)
}

// addAbsentMembers adds the members that stay although they do not respond.
func (r *restorer) addAbsentMembers() error {
	for _, m := range r.evidence.Absent {
		id, err := parseNodeID(m.ID)
		if err != nil {
			return err
		}
		r.members = append(r.members, plandoc.Member{Endpoint: m.Endpoint})
		r.nodes = append(r.nodes, fsm.RestoreNode{ID: id, Public: m.Public})
		r.absent = append(r.absent, m.ID)
	}
	responding := len(r.evidence.Survivors) // new nodes have no evidence
	if total := responding + len(r.absent); len(r.absent) > 0 && responding <= total/2 {
		return session.NewBlocked(session.GuardObstacle, "start more members, or give them up with --lost",
			fmt.Errorf("only %d of %d members respond, so the newest keys may be missing", responding, total))
	}
	return nil
}

// countAbsentHolders returns how many holders of sharing stay although they do not respond.
func (r *restorer) countAbsentHolders(sharing *dkek.Plan) (count int) {
	for _, holder := range sharing.Holders {
		if slices.Contains(r.absent, holder.Node.String()) {
			count++
		}
	}
	return count
}

// checkHostServers returns an error unless each node of the restore has a server, and each server is known to apply
// the restore. An older build would skip it, and would then apply the later commands to the old state.
func (r *restorer) checkHostServers() error {
	if r.host == nil {
		return nil
	}
	for _, m := range r.members {
		if !slices.ContainsFunc(r.host.Servers, func(s api.HostServer) bool { return s.Name == m.Name }) && m.Joins {
			return session.NewBlocked(session.GuardObstacle, "add that server to the host program's Raft cluster first",
				fmt.Errorf("the host program has no server for the new node %s", m.Name))
		}
	}
	merged := r.evidence.Merged
	for _, server := range r.host.Servers {
		responds := func(m plandoc.Member) bool { return m.Name == server.Name && !slices.Contains(r.absent, m.ID) }
		isUpgraded := false // even at a later command version, which only the members must support
		for m := range merged.Members() {
			isUpgraded = isUpgraded || (m.Name == server.Name && m.ReadsTo >= hostRestoreSince)
		}
		// Without a survivor, the evidence is not about these servers.
		if !slices.ContainsFunc(r.members, responds) && (!isUpgraded || len(r.evidence.Survivors) == 0) {
			return session.NewBlocked(session.GuardObstacle,
				"start it with this release, and pass its node code if it is new; "+
					"or remove it from the host program's Raft cluster",
				fmt.Errorf("the host program's server %.63q may be unable to apply a restore", server.Name))
		}
	}
	return nil
}

// hostNonvoters returns the nodes whose servers do not vote in the host program's log.
func (r *restorer) hostNonvoters() (ids []dkek.NodeID) {
	for _, m := range r.members {
		if id, err := parseNodeID(m.ID); err == nil && safety.IsHostNonvoter(r.host, m.Name) {
			ids = append(ids, id)
		}
	}
	return ids
}

// checkHostDataKeys returns an error if the restored state cannot unwrap the host program's data keys, which can be
// older than the evidence. With [restore.Options.AcceptLoss], it adds a warning to the review instead.
func (r *restorer) checkHostDataKeys(own *engine.LocalRestore) error {
	if r.host == nil {
		return nil
	}
	var warnings []string
	for _, ref := range r.host.WrappingVersions {
		version, exists := findVersion(own.State, ref)
		problem := fmt.Sprintf("the host program has data that needs %.200s", api.OneLine(ref))
		switch {
		case exists && version.State == fsm.Enabled:
		case exists && version.State != fsm.Destroyed:
			warnings = append(warnings,
				problem+", which will be "+version.State.String()+": "+hints.For(cause.HostKeyNotEnabled))
		case r.Options.AcceptLoss:
			warnings = append(warnings, problem+", which the restored cluster does not have, so that data is lost")
		default:
			return session.NewBlocked(session.GuardObstacle, hints.For(cause.HostKeyMissing),
				errors.New(problem+", which the restored cluster would not have"))
		}
	}
	own.Lines = append(own.Lines, review.WarningLines(warnings)...)
	return nil
}

// findVersion returns the key version that ref identifies as NAME@N.
func findVersion(state *fsm.View, ref string) (*fsm.Version, bool) {
	name, text, _ := strings.Cut(ref, "@")
	number, err := strconv.ParseUint(text, 10, 64)
	key, ok := state.Key(name)
	if err != nil || !ok {
		return nil, false
	}
	return state.Version(key.ID, number)
}

// isAbsent reports whether the member with the given ID is one of [restore.Result.Absent].
func (r *restorer) isAbsent(id string) bool {
	return slices.ContainsFunc(r.evidence.Absent, func(m restore.AbsentMember) bool { return m.ID == id })
}
