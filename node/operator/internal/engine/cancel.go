package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file stops plans that are cancelled or infeasible. A cancellation is a signed report, which the members relay
// to everyone who follows the plan. A plan is infeasible if a change in the cluster, such as an unplanned reshare, has
// made one of its remaining steps impossible.

// ErrPlanCancelled means that the caller or an operator has cancelled the plan.
var ErrPlanCancelled = errors.New("the plan was cancelled")

// CancelPlan records the caller's cancellation of a plan, posts it to the members, and denies the plan's ceremonies
// that can still be denied. If the caller is an operator, the programs of the other approvers stop as well, and the
// plan's join tokens are revoked.
func (e *Engine) CancelPlan(ctx context.Context, p *ReviewedPlan, reason string) error {
	decision := api.PlanProgress{State: api.PlanCancelled, Detail: api.OneLine(reason)}
	if err := e.recordDecision(ctx, p, journal.RecordCancel, decision); err != nil {
		return err
	}
	_, own, err := e.Signer(ctx)
	if err != nil {
		return err
	}
	if err := e.journals.Journal(own, p.ID).RemoveState(); err != nil {
		e.Warnf("%v", err)
	}
	if slices.Contains(p.RemovedOperators(), own) {
		e.Warnf("the plan removes you, so the other approvers ignore your cancellation")
	}
	// recordDecision has added the signed cancellation to p.Reports.
	decision.Signature, decision.Done = reportOf(p.Reports, own).Signature, p.Done
	isPosted, err := e.postCancellation(ctx, p, decision)
	if err != nil {
		return err
	}
	if !isPosted {
		e.Warnf("no node has accepted the cancellation: notify the other approvers yourself")
	}
	if e.Trust.File.Cluster.ID == "" || e.isRestoring() {
		return nil // there is no cluster yet, and so no ceremony
	}
	list, err := e.Client.CeremonyList(e.WithTrace(ctx), api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	if err != nil && gate.AwaitsRestore(e.Session, p.Plan) {
		return nil // the cluster has no quorum before its restore, and the plan has opened no ceremony
	}
	for _, c := range list.Ceremonies {
		if step := p.StepForListed(c); step != nil {
			denyErr := e.denyStep(ctx, step, c.ID, decision.Detail)
			err = errors.Join(err, denyErr)
		}
	}
	// Tokens come last, because a permit that had not been denied yet could create another one.
	revokeErr := e.revokeJoinTokens(ctx, p, own)
	return errors.Join(err, revokeErr)
}

// revokeJoinTokens revokes the unused tokens that the author of a cancelled plan has created for its new members. A
// prepared node that has received one could otherwise still join. It does nothing unless own is the fingerprint of an
// operator, because an approver client cancels only its own participation.
func (e *Engine) revokeJoinTokens(ctx context.Context, p *ReviewedPlan, own string) error {
	var names []string
	for _, step := range p.Steps {
		if join, ok := step.Terms.(*plan.Join); ok {
			names = append(names, join.TokenRequest(step).Name)
		}
	}
	isCaller := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == own }
	if names == nil || !slices.ContainsFunc(e.Trust.File.Operators.Operators, isCaller) {
		return nil
	}
	const hint = "run the same command again: until its join token is revoked or expires, a new node can still join"
	list, err := e.Client.TokenList(e.WithTrace(ctx))
	if err != nil {
		return hints.Wrap(hint, err)
	}
	for _, token := range list.Tokens {
		isByAuthor := token.Made == nil || token.Made.By.Fingerprint == p.Doc.Author // nil if it is not recorded
		if !isByAuthor || !slices.Contains(names, token.Name) {
			continue
		}
		_, err := e.Client.TokenRemove(e.WithTrace(ctx), api.TokenRemoveRequest{Fingerprint: token.Fingerprint})
		if err == nil {
			e.Infof("revoked the join token of %s", token.Name)
		} else if !errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // not found: it was used or revoked meanwhile
			return hints.Wrap(hint, err)
		}
	}
	return nil
}

// denyStep denies a ceremony of a cancelled plan, unless the nodes are already carrying it out.
func (e *Engine) denyStep(ctx context.Context, step *plan.Step, id, reason string) error {
	c, err := e.Client.CeremonyShow(e.WithTrace(ctx), api.CeremonyQuery{ID: id})
	if err != nil || wire.HasEnded(c) {
		return err
	}
	// The step was derived from the node's unsigned list. Confirm it with c.Open, the request that approvers sign.
	if req, err := fsm.ParseCeremonyRequest(c.Open); err != nil || step.Plan.StepForRequest(req) != step {
		return err // nil if the ceremony does not belong to step, in which case it is left alone
	} else if c.State == api.CeremonyApproved && req.Permit == nil { // an approved permit can still be denied
		e.Notef("%s is already approved, and will still run: %s", step, hints.For(cause.CeremonyOfInterest, c.ID))
		return nil
	}
	reason = strings.TrimSuffix(fmt.Sprintf("%v: %.200s", ErrPlanCancelled, reason), ": ")
	if _, err = e.SignDenial(ctx, c, reason); err == nil {
		e.Infof("denied ceremony %s of %s", c.ID, step)
	} else if now, _ := e.Client.CeremonyShow(e.WithTrace(ctx), api.CeremonyQuery{ID: id}); wire.HasEnded(now) {
		e.Notef("the ceremony of %s ended before it could be denied: %s", step, now.State)
		return nil
	}
	return err
}

// findCancellation returns an operator's cancellation, or the zero value. The reports must come from verifyReports,
// which leaves a signature only on the verified reports of operators.
func findCancellation(reports []api.PlanReport) api.PlanReport {
	isCancellation := func(r api.PlanReport) bool { return r.State == api.PlanCancelled && r.Signature != nil }
	return wire.FindFirst(reports, isCancellation)
}

func cancellationErr(r api.PlanReport) error {
	who := strings.TrimSuffix(cmp.Or(r.Name, "you")+": "+r.Detail, ": ")
	return hints.Wrap("completed steps are not undone; to plan the remaining steps, the author can rerun their command",
		fmt.Errorf("%w by %s", ErrPlanCancelled, who))
}

// detectInfeasible sets r.plan.infeasibleErr if a majority of the members shows that a remaining step cannot be
// executed. If too few members respond, the plan stays valid. That is safe because package gate, which checks each
// ceremony before it is signed, also refuses such a step.
func (r *Run) detectInfeasible(ctx context.Context) {
	var infeasibleErr error
	confirmed, _ := r.majorityOfViews(ctx, func(ctx context.Context, v *memberView) (bool, error) {
		ctx, cancel := approvalwait.WithTimeout(ctx, gate.LagTimeout)
		defer cancel()
		for _, step := range r.plan.Steps[r.nextStep:] {
			checker, ok := step.Terms.(plan.FeasibilityChecker)
			if !ok {
				continue
			}
			st, err := v.status(ctx)
			if err != nil {
				return false, err
			}
			if stepErr := checker.CheckFeasible(st, step); stepErr != nil {
				// A step that is done need not be feasible any more.
				if done, err := r.plan.runners[step.Index].done(ctx, v, step); err != nil || !done {
					infeasibleErr = cmp.Or(infeasibleErr, stepErr)
					return true, err
				}
			}
		}
		return false, nil
	})
	if confirmed {
		r.plan.infeasibleErr = infeasibleErr
	}
}

// refuseInfeasible sets the Refusal of each unfinished plan that detectInfeasible finds to be infeasible.
func (e *Engine) refuseInfeasible(ctx context.Context, plans ...*ReviewedPlan) {
	for _, p := range plans {
		// A plan without a cluster ID creates the cluster, so there may be no members to query yet.
		if p.Refusal == nil && p.State != api.PlanDone && p.Doc.Cluster != "" && !e.isRestoring() {
			// This temporary run executes nothing. It only holds the cache of the members' responses.
			r := &Run{Engine: e, plan: p, nextStep: max(p.Done, 0), failedQueries: map[string]int{}}
			r.invalidateViews()
			r.detectInfeasible(ctx)
			p.Refusal = gate.CheckPlan(e.Session, p.Plan, p.infeasibleErr)
		}
	}
}

// cancelPreviousIfInfeasible cancels the plan that p replaces if that plan is infeasible, so that its approvers stop
// waiting and its ceremonies do not stay open. A failure only causes a warning.
func (e *Engine) cancelPreviousIfInfeasible(ctx context.Context, p *ReviewedPlan) {
	if old := p.previous; old != nil && old.infeasibleErr != nil {
		reason := fmt.Sprintf("%v; plan %.16s takes its place", old.infeasibleErr, p.ID)
		if err := e.CancelPlan(ctx, old, reason); err != nil {
			e.Warnf("%v; %s", err, hints.For(cause.CeremonyUnwanted, fmt.Sprintf("%.16s", old.ID)))
		}
	}
}
