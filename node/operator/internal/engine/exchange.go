package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file exchanges plans and reports between the people who follow a plan. Their programs post both to the members,
// which hold them only in memory. A report contains a person's signature of their approval or cancellation, and their
// progress, which is not signed.
//
// The author is the operator whose program executes the plan. The caller is the person whose program this is, and the
// journal is the caller's local record of their plans and decisions.
//
// To review a plan is to validate it and build a [ReviewedPlan], with the explanation that the caller reads before
// approving. A [Run] is one program's progress through the steps of a plan.

const (
	memberTimeout = 3 * time.Second // how long queryMembers waits for a member
	PostInterval  = time.Second     // how often a run posts its progress
	unknownAge    = -1              // the AgeSeconds of a stored report
)

// queryMembers calls query concurrently for each member, with a context that directs requests to that member and times
// out after memberTimeout. It returns the successful responses, in no particular order.
func queryMembers[T any](
	ctx context.Context, members []api.Endpoint, query func(context.Context) (T, error),
) (responses []T) {
	var group sync.WaitGroup
	var mu sync.Mutex
	for _, m := range members {
		group.Go(func() {
			ctx, cancel := approvalwait.WithTimeout(client.WithMember(ctx, m), memberTimeout)
			defer cancel()
			if response, err := query(ctx); err == nil {
				mu.Lock()
				defer mu.Unlock()
				responses = append(responses, response)
			}
		})
	}
	group.Wait()
	return responses
}

// ListPlans reviews the plans that the members hold and those in the caller's journal. It returns them newest first.
func (e *Engine) ListPlans(ctx context.Context) ([]*ReviewedPlan, error) {
	return e.plansWithPrefix(ctx, "")
}

// ReviewPlan fetches a plan by its ID or a unique prefix, builds its review, and checks it against the cluster file.
func (e *Engine) ReviewPlan(ctx context.Context, id string) (*ReviewedPlan, error) {
	prefix := strings.ToLower(id)
	plans, err := e.plansWithPrefix(ctx, prefix)
	if err != nil {
		if restores := e.findAwaitedRestores(ctx, prefix); len(restores) > 0 {
			plans, err = restores, nil
		}
	}
	switch {
	case err != nil:
		return nil, err
	case len(plans) > 1:
		return nil, session.Invalidf("%d plans have an ID that begins with %.64q: "+
			"specify more of the ID", len(plans), id)
	case len(plans) == 1:
		e.AddForecast(ctx, plans[0])
		return plans[0], nil
	}
	return nil, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("there is no plan %.64q", id),
		Hint: hints.For(cause.PlanNotFound)}
}

// plansWithPrefix reviews the plans whose IDs begin with prefix, merging the journal's copies with the members'.
func (e *Engine) plansWithPrefix(ctx context.Context, prefix string) ([]*ReviewedPlan, error) {
	own, err := e.RefreshPinsAndIdentify(ctx) // own is the caller's fingerprint
	if err != nil {
		return nil, err
	}
	plans, err := e.fetchPlans(ctx, own, prefix)
	e.refuseInfeasible(ctx, plans...)
	return plans, cmp.Or(err, ctx.Err())
}

// fetchPlans implements [Engine.plansWithPrefix], without refreshing the pins or checking that the plans are feasible.
func (e *Engine) fetchPlans(ctx context.Context, own, prefix string) ([]*ReviewedPlan, error) {
	byID, err := e.journals.Plans(own, prefix)
	if err != nil {
		return nil, err
	}

	// List each member's plans, and download the documents that are missing from the journal.
	perMember := queryMembers(ctx, e.reachableNodes(), func(ctx context.Context) (found []api.PostedPlan, _ error) {
		list, err := e.Client.PlanList(ctx)
		for _, posted := range list.Plans {
			posted.Document = byID[posted.ID].Document
			if posted.Document == nil && strings.HasPrefix(posted.ID, prefix) {
				shown, _ := e.Client.PlanShow(ctx, api.PlanQuery{ID: posted.ID}) // on error, rely on another member
				posted.Document = shown.Document
			}
			if strings.HasPrefix(posted.ID, prefix) {
				found = append(found, posted)
			}
		}
		return found, err
	})

	// Merge all copies of each plan.
	for _, posted := range slices.Concat(perMember...) {
		if api.PlanID(posted.Document) != posted.ID { // a missing or forged document must not replace a valid one
			posted.Document = byID[posted.ID].Document
		}
		posted.Reports = append(posted.Reports, byID[posted.ID].Reports...)
		byID[posted.ID] = posted
	}
	// Skip the plans whose documents did not arrive, instead of failing. On a slow link, the download of one
	// operator's large plans can time out, and the other plans must still be listed.
	for id, posted := range byID {
		if posted.Document == nil {
			e.Notef("skipping plan %.16q: no member sent it in time; %s", id, hints.For(cause.PlanNotReceived))
			delete(byID, id)
		}
	}
	return e.reviewAll(byID, own)
}

// reviewAll reviews plans for the caller, whose fingerprint is own, and returns them newest first. It skips invalid
// plans with a notice.
func (e *Engine) reviewAll(all map[string]api.PostedPlan, own string) (plans []*ReviewedPlan, _ error) {
	for id, posted := range all {
		if p, err := e.reviewPosted(posted, own); errors.Is(err, session.ErrInvalid) {
			e.Notef("skipping plan %.16s: %v", id, err)
		} else if err != nil {
			return nil, err
		} else {
			plans = append(plans, p)
		}
	}
	slices.SortFunc(plans, func(a, b *ReviewedPlan) int {
		return cmp.Or(b.Doc.Created.Compare(a.Doc.Created), cmp.Compare(a.ID, b.ID))
	})
	return plans, nil
}

// verifyReports returns one report for each person, sorted by name: their cancellation, or else their newest report.
// An operator's report must have a valid signature. The report of an approver client (an approver who is not an
// operator) cannot be verified, so its signature is removed. Any signature in the result is therefore an operator's.
func (p *ReviewedPlan) verifyReports(operators []api.OperatorKey, reports []api.PlanReport) []api.PlanReport {
	newest, clients := map[string]api.PlanReport{}, p.ApproverClients()
	leavers := p.RemovedOperators()
	for _, r := range reports {
		if r.State == api.PlanCancelled && slices.Contains(leavers, r.Fingerprint) {
			continue // an operator, or a thief with their key, must not be able to block their own removal
		}
		// If the fingerprint is an operator's, signer is that operator even if the signature is invalid.
		signer, ok := plandoc.VerifySigner(operators, signatureDomain(r.PlanProgress), p.ID, r.Fingerprint, r.Signature)
		if ok {
			r.Name = signer.Name
		} else if namesOperator := signer.Name != ""; namesOperator || !slices.Contains(clients, r.Fingerprint) {
			continue // the operator's signature is forged, or the report is not from an approver
		} else {
			r.Signature = nil
		}

		// Sanitise the fields that are not signed. A run that has not posted recently counts as stopped.
		running := r.State == api.PlanRunning && r.AgeSeconds <= int64(plandoc.ReportTTL/time.Second)
		if r.State != api.PlanDone && r.State != api.PlanCancelled && !running {
			r.State = api.PlanStopped
		}
		r.Name, r.Detail = api.OneLine(r.Name), api.OneLine(r.Detail)
		r.Done = min(max(r.Done, 0), len(p.Steps)) // the number of completed steps

		other, known := newest[r.Fingerprint]
		supersedes := r.State == api.PlanCancelled || (other.State != api.PlanCancelled && isNewer(r, other))
		if !known || supersedes {
			newest[r.Fingerprint] = r
		}
	}
	return slices.SortedFunc(maps.Values(newest), func(a, b api.PlanReport) int { return cmp.Compare(a.Name, b.Name) })
}

// hasAge reports whether the age of r is known. It is unknown for a stored report, such as one from a file or journal.
func hasAge(r api.PlanReport) bool { return r.AgeSeconds >= 0 }

// isNewer reports whether a was posted after b. A report of unknown age counts as the oldest.
func isNewer(a, b api.PlanReport) bool {
	return hasAge(a) && (!hasAge(b) || a.AgeSeconds < b.AgeSeconds)
}

// forStorage returns r without its age and progress, which would become stale.
func forStorage(r api.PlanReport) api.PlanReport {
	r.AgeSeconds, r.Done = unknownAge, 0
	if r.State != api.PlanCancelled {
		r.State, r.Detail = api.PlanStopped, ""
	}
	return r
}

// reportOf returns the report of the person with the given fingerprint, or the zero value.
func reportOf(reports []api.PlanReport, fingerprint string) api.PlanReport {
	return wire.FindFirst(reports, func(r api.PlanReport) bool { return r.Fingerprint == fingerprint })
}

// post sends the caller's progress to members, together with the plan's document if a member does not have it. It
// returns the reports from their responses, unverified.
func (p *ReviewedPlan) post(
	ctx context.Context, c *client.Client, members []api.Endpoint, progress api.PlanProgress,
) []api.PlanReport {
	progress.Detail = fmt.Sprintf("%.*s", api.MaxPlanReport/4, api.OneLine(progress.Detail)) // up to 4 bytes per rune
	clients := p.ApproverClients()
	clients = clients[:min(len(clients), api.MaxPlanApprovers)] // any others must receive the plan as a file
	return slices.Concat(queryMembers(ctx, members, func(ctx context.Context) ([]api.PlanReport, error) {
		q := api.PlanPostRequest{ID: p.ID, Approvers: clients, PlanProgress: progress}
		posted, err := c.PlanPost(ctx, q)
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // the plan is unknown
			q.Document = p.Content
			posted, err = c.PlanPost(ctx, q)
		}
		return posted.Reports, err
	})...)
}

// SyncPlan reconciles a plan that the caller has authored and approved with the members' reports. It records a
// cancellation that was posted while the caller's program was not running. If the plan is done but the final report was
// lost, it posts that report again, because approvers wait for it.
func (e *Engine) SyncPlan(ctx context.Context, p *ReviewedPlan) error {
	own, members := p.Doc.Author, e.remainingMembers(p)
	j := e.journals.Journal(own, p.ID)
	cancellation, err := journal.Read[api.PlanReport](j, journal.RecordCancel)
	approvedAsAuthor := p.Mine && p.Approved
	if err != nil || cancellation.Signature != nil || !approvedAsAuthor {
		return err // nil if the cancellation is already recorded, or the caller has not approved as the author
	}
	for _, list := range queryMembers(ctx, members, e.Client.PlanList) {
		posted := wire.FindFirst(list.Plans, func(o api.PostedPlan) bool { return o.ID == p.ID })
		p.Reports = append(p.Reports, posted.Reports...)
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil {
		return err
	}
	switch last := reportOf(p.Reports, own); {
	case trust.IsDryRun(ctx): // record and post nothing
	case p.State == api.PlanCancelled:
		e.Notef("plan %.16s cannot be resumed: %v", p.ID, p.Refusal)
		return journal.Write(j, journal.RecordCancel, forStorage(findCancellation(p.Reports)))
	case p.State == api.PlanDone && hasAge(last) && last.Done < p.Done:
		// The author's newest report at the members shows fewer steps than were completed. Its signature does not cover
		// the progress, so it can be reused.
		p.post(ctx, e.Client, members, api.PlanProgress{State: p.State, Done: p.Done, Signature: last.Signature})
	}
	return nil
}

// authorWaitMessage returns the progress message for an approver who is waiting for the author.
// lastSigned is the time of the approver's most recent signature.
func (r *Run) authorWaitMessage(lastSigned time.Time) string {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.State == api.PlanStopped && hasAge(report) {
		return fmt.Sprintf("waiting for %s to rerun their command, which has stopped (%s)", report.Name,
			cmp.Or(report.Detail, "reason unknown"))
	}
	// Show the author's own message unless it may be outdated: it could concern an earlier step, or still request the
	// signature that the caller has just made.
	if report.Detail != "" && report.Done >= r.nextStep && time.Since(lastSigned) > 4*PostInterval {
		return report.Detail
	}
	return fmt.Sprintf("waiting for %s to carry out %s", r.plan.Author, r.plan.Steps[r.nextStep])
}

// checkAuthorNotFinished returns an error if the author finished the plan more than [plandoc.ReportTTL] ago. Nobody
// would then execute the step that the caller is waiting for.
func (r *Run) checkAuthorNotFinished() error {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.State != api.PlanDone || report.AgeSeconds <= int64(plandoc.ReportTTL/time.Second) {
		return nil
	}
	return hints.Wrap("there is nothing more to approve; to redo that step, the author must run their command again",
		fmt.Errorf("%s has finished the plan, but the cluster does not show the result of %s: "+
			"it may have been undone since", report.Name, r.plan.Steps[r.nextStep]))
}

// authorHasFinished reports whether an approver can stop waiting for a last step that only the author can verify. If no
// node has the author's report, it warns and returns true, because an author who has finished does not post again.
func (r *Run) authorHasFinished(last *plan.Step) bool {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if !hasAge(report) {
		r.Warnf("no node has a progress report from the plan's author: ask %s whether %s has succeeded",
			r.plan.Author, last)
	}
	return !hasAge(report) || report.Done > last.Index
}

// missingApprovers returns the people whose approval would bring the step's ceremony c closer to the required number,
// either of operators or of a key rule's approvers. A person in both groups may be listed twice.
func missingApprovers(step *plan.Step, c api.Ceremony) (people []fsm.Operator) {
	var rule fsm.KeyRule
	switch s := step.Terms.(type) {
	case *plan.RuleChange:
		rule = describe.RuleFromWire(s.Before)
	case *plan.KeyChange:
		rule = describe.RuleFromWire(s.Rule)
	}
	addIfTooFewApproved := func(needed int, candidates []fsm.Operator) {
		pending := slices.DeleteFunc(slices.Clone(candidates), func(o fsm.Operator) bool {
			return wire.IsApprovedBy(c, o.Fingerprint().String())
		})
		if approved := len(candidates) - len(pending); approved < needed {
			people = append(people, pending...)
		}
	}
	// NeedsOperators decides from the kind of ceremony and the rule whether the operators must approve. They always
	// must if the step has no rule.
	if (&fsm.CeremonyRequest{Kind: step.Ceremony}).NeedsOperators(&fsm.RuleRecord{Rule: rule}) {
		addIfTooFewApproved(step.Operators.Approvals, step.Operators.Operators)
	}
	// A rule may forbid approval by the requester, who in a plan is the author.
	addIfTooFewApproved(rule.Approvals, slices.DeleteFunc(rule.Named(), func(o fsm.Operator) bool {
		return rule.ExcludesAsker && o.Fingerprint().String() == step.Plan.Doc.Author
	}))
	return people
}

// notApprovedMessage returns a message that lists people as yet to approve, with the reasons of any who have cancelled.
func (r *Run) notApprovedMessage(people []fsm.Operator) string {
	var names []string
	for _, p := range people {
		if report := reportOf(r.reports(), p.Fingerprint().String()); report.State == api.PlanCancelled {
			p.Name += " (" + strings.TrimSuffix("has cancelled: "+report.Detail, ": ") + ")"
		}
		names = append(names, p.Name)
	}
	slices.Sort(names)
	return "not yet approved by " + strings.Join(slices.Compact(names), ", ")
}
