package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file approves a plan that begins with a restore, and moves the caller's cluster file into its incarnation.
//
// Until all its nodes have switched, a restore has no cluster from which the pins could be refreshed, and its blank
// nodes are not pinned. The engine then connects to those nodes directly, and exchanges the plan through them.

// LocalRestore is a restore as the caller has computed it from their own evidence.
type LocalRestore struct {
	State     *fsm.View
	Statement *fsm.RestoreStatement
	Chain     []api.GovernRecord // the signed changes of the operators in State
	Lines     []review.Line      // the review of the evidence and of the merge
}

// BeginRestore connects to nodes instead of the pinned members, and suspends the refreshing of the pins.
func (e *Engine) BeginRestore(nodes []api.Endpoint) error {
	// A client without an incarnation does not refresh its members, which would drop the blank nodes.
	next, err := e.Client.For(api.Cluster{ID: e.Trust.File.Cluster.ID, Members: nodes})
	if err != nil {
		return err
	}
	e.Client.Close()
	e.Client, e.Trust.Client, e.restoreNodes = next, next, nodes
	return nil
}

// EndRestore undoes [Engine.BeginRestore].
func (e *Engine) EndRestore() error {
	e.restoreNodes = nil
	return e.Reconnect()
}

func (e *Engine) isRestoring() bool { return e.restoreNodes != nil }

// reachableNodes returns the nodes through which plans are exchanged.
func (e *Engine) reachableNodes() []api.Endpoint {
	if e.isRestoring() {
		return e.restoreNodes
	}
	return e.Trust.Members()
}

// nodesOfRestore returns the members that remain in p, the survivors first. It prefers the caller's own address of a
// survivor, which may differ from the author's.
func (e *Engine) nodesOfRestore(p *ReviewedPlan) []api.Endpoint {
	var survivors, joining []api.Endpoint
	pinned := e.Trust.Members()
	for _, m := range p.RemainingMembers() {
		if i := slices.IndexFunc(pinned, func(o api.Endpoint) bool { return o.Fingerprint == m.Fingerprint }); i >= 0 {
			m.Address = pinned[i].Address
		}
		if m.Joins {
			joining = append(joining, m.Endpoint)
		} else {
			survivors = append(survivors, m.Endpoint)
		}
	}
	return append(survivors, joining...)
}

// presentNodesOfRestore is like [Engine.nodesOfRestore], but omits the members that the restore does not wait for.
func (e *Engine) presentNodesOfRestore(p *ReviewedPlan) []api.Endpoint {
	isAbsent := func(m api.Endpoint) bool { return slices.Contains(p.RestoreTerms().Absent, m.ID) }
	return slices.DeleteFunc(e.nodesOfRestore(p), isAbsent)
}

// identifyWithoutRefresh returns the caller's fingerprint, and whether the caller can review plans. It serves only for
// a restore that has yet to take effect, whose members may be held or lost, and then cannot refresh the pins.
func (e *Engine) identifyWithoutRefresh(ctx context.Context) (own string, ok bool) {
	if file := e.Trust.File; file == nil || file.Operators == nil {
		return "", false
	}
	_, own, err := e.Signer(ctx)
	return own, err == nil
}

// findAwaitedRestores returns the plans whose IDs begin with prefix, and whose restore has yet to take effect. It
// ignores errors, because it is called only after the failure of a refresh, which is the error to report.
func (e *Engine) findAwaitedRestores(ctx context.Context, prefix string) []*ReviewedPlan {
	own, ok := e.identifyWithoutRefresh(ctx)
	if !ok {
		return nil
	}
	plans, _ := e.fetchPlans(ctx, own, prefix)
	return slices.DeleteFunc(plans, func(p *ReviewedPlan) bool { return !gate.AwaitsRestore(e.Session, p.Plan) })
}

// postCancellation posts the caller's cancellation of p, and reports whether a node has accepted it. The approvers of a
// restore also exchange their reports through its new nodes, which the caller has not pinned.
func (e *Engine) postCancellation(ctx context.Context, p *ReviewedPlan, decision api.PlanProgress) (bool, error) {
	if !gate.AwaitsRestore(e.Session, p.Plan) {
		return p.post(ctx, e.Client, e.remainingMembers(p), decision) != nil, nil
	}
	nodes := e.nodesOfRestore(p)
	direct, err := e.Client.For(api.Cluster{ID: e.Trust.File.Cluster.ID, Members: nodes})
	if err != nil {
		return false, err
	}
	defer direct.Close()
	return p.post(ctx, direct, nodes, decision) != nil, nil
}

// SetRestore adds the caller's own computation of its restore to p, and to its review.
func (e *Engine) SetRestore(p *ReviewedPlan, own *LocalRestore) {
	p.Restore = own
	p.Lines = e.explainPlan(p)
}

// Supersede makes the approval of p cancel the plan old.
func (p *ReviewedPlan) Supersede(old *ReviewedPlan) {
	old.infeasibleErr = errors.New("the restore was planned again")
	p.previous = old
}

// signRestore returns the caller's signature of the restore with which p begins. If the caller is the author, it first
// stores what the nodes must be sent. The result is nil if there is no restore, or if the caller has not computed it
// and enough other operators have signed it. That does not apply to a new cluster, whose operators have no authority
// over the original's keys. own is the caller's fingerprint.
func (e *Engine) signRestore(ctx context.Context, p *ReviewedPlan, own string) ([]byte, error) {
	switch {
	case p.RestoreTerms() == nil:
		return nil, nil
	case p.Restore == nil && p.IsRestoreSigned() && !p.RestoresNewCluster():
		return nil, nil
	case p.Restore == nil:
		return nil, hints.Wrap("run the same restore as the plan's author",
			errors.New("this plan is a restore, which each operator must compute from their own evidence"))
	}
	signature, err := gate.SignRestore(ctx, e.Session, p.Plan, p.Restore.Statement, p.Restore.State)
	if err != nil || !p.Mine {
		return signature, err
	}
	j := e.journals.Journal(own, p.ID)
	if err := j.StoreState(p.Restore.State.Snapshot()); err != nil {
		return nil, fmt.Errorf("cannot store the restored state in the journal: %w", err)
	}
	request := api.SignedRestore{Statement: p.RestoreTerms().Statement, Chain: p.Restore.Chain}
	return signature, journal.Write(j, journal.RecordRestore, request)
}

// IsRestoreSigned reports whether p has an unexpired restore that enough of the pinned operators have signed.
func (p *ReviewedPlan) IsRestoreSigned() bool {
	if p.RestoreTerms() == nil || p.Refusal != nil { // without a refusal, the plan's operators are the pinned ones
		return false
	}
	// An abandoned restore must not be revived in a plan with a later deadline.
	if statement, err := fsm.ParseRestoreStatement(p.RestoreTerms().Statement); err != nil ||
		statement.CheckTime(time.Now()) != nil {
		return false
	}
	return len(p.restoreApprovals(p.Reports)) >= p.Doc.Operators.Approvals
}

// restoreApprovals returns the valid signatures of p's restore in reports, which must have passed verifyReports.
func (p *ReviewedPlan) restoreApprovals(reports []api.PlanReport) (valid []api.Approval) {
	// With a set that requires one approval, each signature is verified on its own.
	set := p.OperatorSets[0]
	set.Approvals = 1
	set.Cluster, _ = trust.ParseClusterID(p.Doc.Cluster) // it equals the statement's
	for _, o := range set.Operators {
		report := reportOf(reports, o.Fingerprint().String())
		approvals := []fsm.Approval{{Operator: o.Fingerprint(), Signature: report.RestoreSignature}}
		if _, err := fsm.VerifyRestoreStatement(set, p.RestoreTerms().Statement, approvals); err == nil {
			valid = append(valid, api.Approval{Operator: report.Fingerprint, Signature: report.RestoreSignature})
		}
	}
	return valid
}

// RestoreStatus counts the nodes of a restore by what they report.
type RestoreStatus struct {
	Nodes    int
	Switched int  // nodes in the restore's incarnation
	Silent   int  // nodes that cannot report their incarnation, for example because they are reopening
	Quorum   bool // a node that has switched has a quorum

	RolledBack  bool // a node that has switched reports that its host program's log has been rolled back since
	isInHostLog bool // the host program's log has the restored state, even if all nodes are still blank
}

// HasBegun reports whether the restore can no longer be abandoned.
func (s RestoreStatus) HasBegun() bool { return s.Switched > 0 || s.isInHostLog }

// QueryRestore queries the nodes of the restore with which p begins.
func (e *Engine) QueryRestore(ctx context.Context, p *ReviewedPlan) RestoreStatus {
	nodes := e.presentNodesOfRestore(p)
	responses := queryMembers(ctx, nodes, func(ctx context.Context) (api.Status, error) {
		st, err := e.Client.ClusterStatus(ctx)
		if apiErr, ok := errors.AsType[*api.Error](err); ok && apiErr.NoCluster { // the node is still blank
			return api.Status{}, nil
		}
		if err == nil && st.Node.ID == "" && st.Node.Cause != api.CauseHeld {
			return st, errors.New("the node has not loaded its state")
		}
		return st, err
	})
	status := RestoreStatus{Nodes: len(nodes), Silent: len(nodes) - len(responses)}
	for _, st := range responses {
		if st.Cluster.ID == p.Doc.Cluster && st.Cluster.Incarnation == p.Doc.Incarnation {
			status.Switched++
			status.Quorum = status.Quorum || st.Quorum
			status.RolledBack = status.RolledBack || (st.HostLog != nil && st.HostLog.RolledBack)
		}
	}
	if p.RestoreTerms().Hosted && status.Switched == 0 {
		status.isInHostLog = slices.ContainsFunc(nodes, func(m api.Endpoint) bool {
			host, _ := e.QueryHostLog(ctx, m) // a node that fails has already been counted as silent
			return host != nil && host.Cluster == p.Doc.Cluster && host.Incarnation == p.Doc.Incarnation
		})
	}
	return status
}

// QueryHostLog returns the description of the host program's log by m, which may be a member or a prepared node.
func (e *Engine) QueryHostLog(ctx context.Context, m api.Endpoint) (*api.HostLog, error) {
	state, err := e.QuerySetupState(ctx, m, nil /* peers */)
	return state.HostLog, err
}

// PinRestore moves the cluster file into the incarnation of p, provided that a majority of its nodes has switched. The
// file gets the members of p, and not those that the nodes list. The caller must have approved p, or
// [ReviewedPlan.IsRestoreSigned] must be true.
func (e *Engine) PinRestore(ctx context.Context, p *ReviewedPlan, status RestoreStatus) error {
	if status.Switched <= status.Nodes/2 {
		return nil
	}
	if e.Trust.File.Cluster.ID == "" {
		return e.pinRestoredCluster(ctx, p)
	}
	var lost []api.Endpoint
	for _, m := range p.Doc.Members {
		if m.Leaves {
			lost = append(lost, m.Endpoint)
		}
	}
	return e.Trust.PinRestored(p.Doc.Incarnation, e.nodesOfRestore(p), lost)
}

// CheckNoOlderRestore returns an error if another operator is running a restore that was planned before p was approved.
// Two operators who have each planned a restore would otherwise wait for each other.
func (e *Engine) CheckNoOlderRestore(ctx context.Context, p *ReviewedPlan) error {
	plans, err := e.ListPlans(ctx)                                                          // newest first
	position := slices.IndexFunc(plans, func(o *ReviewedPlan) bool { return o.ID == p.ID }) // -1 before the approval
	for _, other := range plans[position+1:] {
		isRunning := !other.Mine && other.State == api.PlanRunning && other.Refusal == nil
		if isRunning && gate.AwaitsRestore(e.Session, other.Plan) {
			return session.NewBlocked(session.GuardOrder, "run the same command again to join that plan",
				fmt.Errorf("%s has started a restore in the meantime", other.Author))
		}
	}
	return err
}

// prepareRestore connects to the nodes of the plan's restore if that step is not done, and otherwise to the members.
func (r *Run) prepareRestore() error {
	if r.plan.RestoreTerms() == nil {
		return nil
	}
	approval, err := journal.Read[api.PlanReport](r.journal, journal.RecordApproval)
	if err != nil {
		return err
	}
	r.shared.progress.RestoreSignature = approval.RestoreSignature
	if r.nextStep > 0 {
		return r.EndRestore()
	}
	return r.BeginRestore(r.nodesOfRestore(r.plan))
}
