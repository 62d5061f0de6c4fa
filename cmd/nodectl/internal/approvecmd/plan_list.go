package approvecmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// This file lets the commands for ceremonies find and list plans too. An approver receives one ID, and should not need
// to know its kind.

// idDigits is the number of hexadecimal digits in a ceremony ID. A plan ID is longer.
const idDigits = 2 * len(fsm.CeremonyID{})

// isCeremony reports whether name refers to a ceremony rather than a plan. A path, or an ID that is too long for a
// ceremony, refers to a plan. Any other ID is looked up, and must match either a ceremony or a plan.
func isCeremony(ctx context.Context, s *cli.Session, name string) (bool, error) {
	if !isPlanID(name) || len(name) > idDigits {
		return false, nil
	}
	_, err := FindCeremony(ctx, s, name)
	switch {
	case err == nil && len(name) == idDigits:
		return true, nil // a complete ceremony ID takes precedence over a prefix of a plan ID
	case err != nil && !errors.As(err, new(*api.Error)): // no node has responded
		if errors.As(err, new(*client.UnreachableError)) && canReviewPlans(s) {
			if _, planErr := s.Operator().ReviewPlan(ctx, name); planErr == nil {
				return false, nil // the restore of a cluster that has lost all its machines
			}
		}
		return false, err
	}

	// If name refers to a plan, the caller loads that plan again.
	notFound := &api.Error{Code: api.CodeNotFound}
	var planErr error = notFound
	if canReviewPlans(s) {
		_, planErr = s.Operator().ReviewPlan(ctx, name)
	}
	switch {
	case err == nil && planErr == nil:
		return false, usage.Errorf("ID %s matches both a ceremony and a plan: specify more digits", name)
	case err == nil || planErr == nil:
		return err == nil, nil
	case !errors.Is(err, notFound):
		return false, err
	case !errors.Is(planErr, notFound) && !errors.Is(planErr, &api.Error{Code: api.CodeForbidden}):
		return false, planErr
	}
	return false, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("there is no ceremony or plan %s", name),
		Hint: "see nodectl ceremony list; if the nodes have restarted, " +
			"a plan's author must run their command again to resend it"}
}

// canReviewPlans reports whether the session has what the review of a plan requires: the caller's key, which is not
// loaded for a Unix socket, and pinned operators against which to verify the author.
func canReviewPlans(s *cli.Session) bool {
	return s.Signer != nil && s.File != nil && s.File.Operators != nil
}

// listPlans returns the plans that query selects, newest first.
func listPlans(ctx context.Context, s *cli.Session, query api.CeremonyListQuery) ([]*operator.Plan, error) {
	if !canReviewPlans(s) {
		return nil, nil
	}
	plans, err := s.Operator().Plans(ctx)
	if err != nil {
		return nil, err
	}
	if query.Open || query.Mine {
		plans = slices.DeleteFunc(plans, func(p *operator.Plan) bool {
			return p.State == api.PlanDone || p.Refusal != nil
		})
	}
	if !query.Mine || len(plans) == 0 {
		return plans, nil
	}
	var caller api.Identity
	if err := s.Call(ctx, api.WhoAmI, nil, &caller); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(plans, func(p *operator.Plan) bool { return !waitsFor(p, caller) }), nil
}

// waitsFor reports whether caller can approve an unfinished plan, and is not following it. An earlier approval is not
// enough, because each step is signed only while the approver's command runs.
func waitsFor(p *operator.Plan, caller api.Identity) bool {
	isFollowing := slices.ContainsFunc(p.Reports, func(r api.PlanReport) bool {
		return r.Fingerprint == caller.Fingerprint && r.State == api.PlanRunning
	})
	// The nodes show a client with the approver role only the plans that name it.
	canApprove := caller.Role == api.Operator || caller.Role == api.Approver
	return canApprove && !p.Mine && !isFollowing
}

// planAsCeremony describes a plan with the fields of a ceremony, so that both fit one table and one stream of JSON.
func planAsCeremony(p *operator.Plan) api.Ceremony {
	c := api.Ceremony{
		ID: p.ID, Kind: "plan", State: PlanDisplayState(p), Needed: p.Needed, Approvals: []api.Approval{},
		AskedBy: &api.Asker{Name: p.Author}, OpenedAt: p.Created, ExpiresAt: p.Deadline,
		Reason: strings.TrimSuffix(describe.Intention(p.Intention)+": "+p.Reason, ": "),
	}
	for _, r := range p.Reports {
		if r.Signature != nil && r.State != api.PlanCancelled { // only an operator's verified report has a signature
			c.Approvals = append(c.Approvals, api.Approval{Operator: r.Fingerprint, Name: r.Name})
		}
	}
	return c
}

// A watcher polls for the ceremonies and plans that wait for the caller.
type watcher struct {
	session    *cli.Session
	knownPlans map[string]bool // the IDs that a node listed at the previous poll; nil before the first
}

// poll returns the ceremonies that query selects, and the waiting plans if there is a new one. A new plan does not end
// a long poll, so it is found when its first ceremony opens or the poll times out.
func (w *watcher) poll(ctx context.Context, query api.CeremonyListQuery) (list api.Ceremonies, _ error) {
	if w.knownPlans == nil {
		query.WaitSeconds = 1 // do not delay the plans that are already waiting
	}
	if _, err := w.session.Do(ctx, api.CeremonyList, query, &list); err != nil {
		return list, err
	}
	var posted api.PostedPlans
	if _, err := w.session.Do(ctx, api.PlanList, nil, &posted); err != nil {
		return list, err
	}

	// Reviewing downloads every plan from every member, so it is skipped unless a plan is new.
	if slices.ContainsFunc(posted.Plans, func(p api.PostedPlan) bool { return !w.knownPlans[p.ID] }) {
		plans, err := listPlans(ctx, w.session, query)
		if retry.IsTransient(err) || ctx.Err() != nil {
			return list, err
		} else if err != nil {
			w.session.App.Infof("warning: cannot review a new plan: %s", api.Plain(err.Error()))
		}
		for _, p := range plans {
			list.Ceremonies = append(list.Ceremonies, planAsCeremony(p))
		}
	}
	w.knownPlans = map[string]bool{}
	for _, p := range posted.Plans {
		w.knownPlans[p.ID] = true
	}
	return list, nil
}
