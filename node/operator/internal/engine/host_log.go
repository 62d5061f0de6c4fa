package engine

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file handles embedded nodes that share the Raft log of their host program. The host controls the membership of
// that Raft group, so a plan may have to wait for the host's administrator.
//
// A server is a participant in the host's Raft group. A member of the cluster corresponds to the server with the same
// name. A [plan.WaitingError] makes the run show its message and retry the step.

// hostTask describes the change to the host's Raft group that m needs in order to join or leave. It returns "" if no
// change is known to be needed.
func hostTask(h *api.HostLog, p *plan.Plan, m plandoc.Member) string {
	if h == nil || h.Servers == nil { // the nodes have their own log, or are too old to list the servers
		return ""
	}
	server := wire.FindFirst(h.Servers, func(s api.HostServer) bool { return s.Name == m.Name }) // zero if absent

	// If a replacement node has the name of the member that leaves, it still needs the server.
	reused := slices.ContainsFunc(p.Doc.Members, func(o plandoc.Member) bool { return o.Name == m.Name && !o.Leaves })
	switch {
	case m.Leaves && server.Name != "" && !reused:
		return "remove the server " + m.Name + " from the host's Raft group"
	case m.Joins && server.Name == "":
		return "add the server " + m.Name + " to the host's Raft group"
	}
	return ""
}

// waitingForHost returns a [plan.WaitingError] for an administrator's task, or nil if task is empty.
func waitingForHost(task string) error {
	if task == "" {
		return nil
	}
	return plan.WaitingError("waiting for the host's administrator to " + task)
}

// checkHostReady returns a [plan.WaitingError] if the host's servers or its leader prevent m from joining or leaving.
func (r *Run) checkHostReady(ctx context.Context, m plandoc.Member) error {
	// A member whose server was removed may never learn of the removal, so one member's status may be stale. The host
	// counts as ready once a majority of the remaining members report no task for its administrator.
	var task string
	ready, _ := r.majorityOfViews(ctx, func(ctx context.Context, v *memberView) (bool, error) {
		st, err := v.status(ctx)
		reportedTask := hostTask(st.HostLog, r.plan.Plan, m)
		// The cluster accepts no changes while the leader is a server that has no node in the cluster.
		if h := st.HostLog; reportedTask == "" && h != nil && slices.Contains(h.WithoutCustodian, h.Leader) {
			reportedTask = fmt.Sprintf("transfer the leadership from %s to %s, unless the host does so itself",
				h.Leader, st.Node.Name)
		}
		if reportedTask != "" {
			task = reportedTask
		}
		return reportedTask == "", err
	})
	if ready {
		return nil
	}
	return waitingForHost(task) // nil if no member reported a task: the step itself handles unreachable members
}

// ensureFirstNodeLeads returns nil if the first node of a new cluster can append to its log. On a host's log, only the
// Raft leader can. If another of the plan's nodes leads, ensureFirstNodeLeads requests a leadership transfer from that
// node and returns a [plan.WaitingError]. If a server outside the plan leads, or the request fails, the WaitingError
// tells the host's administrator to transfer the leadership.
func (r *Run) ensureFirstNodeLeads(ctx context.Context, first plandoc.Member, request api.SetupEnterRequest) error {
	state, err := r.QuerySetupState(ctx, first.Endpoint, nil)
	h := state.HostLog
	if err != nil || h == nil || h.Leader == first.Name {
		return err
	} else if task := hostTask(h, r.plan.Plan, first); task != "" {
		return waitingForHost(task)
	} else if h.Leader == "" {
		return plan.WaitingError("waiting until the host has elected a leader")
	}
	task := fmt.Sprintf("transfer the leadership from %s to %s", h.Leader, first.Name)
	leader := wire.FindFirst(r.plan.Doc.Members, func(m plandoc.Member) bool { return m.Name == h.Leader })
	if leader.ID == "" { // the leader is not one of the plan's nodes
		return waitingForHost(task)
	}
	node, err := r.Client.For(api.Cluster{Members: []api.Endpoint{leader.Endpoint}})
	if err != nil {
		return err
	}
	defer node.Close()
	request.TransferLead = true // turns the request to create the cluster into one to transfer the leadership
	if _, err := node.SetupEnter(ctx, request); err != nil {
		problem := hints.Explain(explainSetupErr(leader.Endpoint, err))
		return waitingForHost(fmt.Sprintf("%s (%s)", task, api.Plain(problem)))
	}
	return plan.WaitingError("waiting until " + first.Name + " leads the host's Raft group")
}

// forecastHost returns a line for the plan's review for each change that the host's administrator will have to make.
// The lines are marked as unverified, because they rely on st, which is a node's unsigned report.
func forecastHost(p *plan.Plan, st api.Status) (lines []review.Line) {
	for _, m := range p.Doc.Members {
		if task := hostTask(st.HostLog, p, m); task != "" {
			lines = append(lines, review.Line{Label: "host", Text: "its administrator must " + task, Unverified: true})
		}
	}
	return lines
}
