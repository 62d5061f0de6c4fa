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
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

const (
	memberTimeout = 3 * time.Second // for the answer of one member
	PostInterval  = time.Second     // while a plan is followed
)

// queryMembers sends a request to all members at once, and returns the answers that arrive in time.
func queryMembers[T any](ctx context.Context, members []api.Endpoint, query func(context.Context) (T, error)) (responses []T) {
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

// ListPlans reviews the plans that the members carry and those in the caller's journal, newest first.
func (e *Engine) ListPlans(ctx context.Context) ([]*ReviewedPlan, error) {
	return e.plansWithPrefix(ctx, "")
}

// ReviewPlan fetches a plan by its ID or a prefix of it, explains it, and checks it against the pins.
func (e *Engine) ReviewPlan(ctx context.Context, id string) (*ReviewedPlan, error) {
	switch plans, err := e.plansWithPrefix(ctx, strings.ToLower(id)); {
	case err != nil:
		return nil, err
	case len(plans) > 1:
		return nil, session.Invalidf("%d plans have an ID that begins with %.64q", len(plans), id)
	case len(plans) == 1:
		e.AddForecast(ctx, plans[0])
		return plans[0], nil
	}
	return nil, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("there is no plan %.64q", id),
		Hint: "see nodectl plan list; nodes forget plans when they restart, " +
			"until the author gives the command again; " +
			"if all nodes run 0.3.0 or older, upgrade one, or ask the author for the file of --plan-out"}
}

// plansWithPrefix merges the plans in the journal with those of the members, and reviews those whose ID has a prefix.
func (e *Engine) plansWithPrefix(ctx context.Context, prefix string) ([]*ReviewedPlan, error) {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}
	byID, err := e.journals.Plans(own, prefix)
	if err != nil {
		return nil, err
	}
	perMember := queryMembers(ctx, e.Trust.Members(), func(ctx context.Context) (found []api.PostedPlan, _ error) {
		list, err := e.Client.PlanList(ctx)
		for _, posted := range list.Plans {
			posted.Document = byID[posted.ID].Document
			if posted.Document == nil && strings.HasPrefix(posted.ID, prefix) {
				shown, _ := e.Client.PlanShow(ctx, api.PlanQuery{ID: posted.ID}) // another member may have it
				posted.Document = shown.Document
			}
			if strings.HasPrefix(posted.ID, prefix) {
				found = append(found, posted)
			}
		}
		return found, err
	})
	for _, posted := range slices.Concat(perMember...) {
		if api.PlanID(posted.Document) != posted.ID { // a missing or false document must not replace a good one
			posted.Document = byID[posted.ID].Document
		}
		posted.Reports = append(posted.Reports, byID[posted.ID].Reports...)
		byID[posted.ID] = posted
	}
	for id, posted := range byID {
		if posted.Document == nil { // on a slow link, one operator's large plans must not hide those of others
			e.Notef("plan %.16q is left out, as no member has sent it in time: try nodectl plan show with that ID", id)
			delete(byID, id)
		}
	}
	plans, err := e.reviewAll(byID, own)
	e.refuseInfeasible(ctx, plans...)
	return plans, cmp.Or(err, ctx.Err())
}

// reviewAll returns the plans that can be parsed, newest first.
func (e *Engine) reviewAll(all map[string]api.PostedPlan, own string) (plans []*ReviewedPlan, _ error) {
	for id, posted := range all {
		if p, err := e.reviewPosted(posted, own); errors.Is(err, session.ErrInvalid) {
			e.Notef("plan %.16s is left out: %v", id, err)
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

// verifyReports returns one report for each person: their cancellation, or else the newest. A report keeps its
// signature only if that is verified, which is not possible for approver clients.
func (p *ReviewedPlan) verifyReports(operators []api.OperatorKey, reports []api.PlanReport) []api.PlanReport {
	newest, clients := map[string]api.PlanReport{}, p.ApproverClients()
	for _, r := range reports {
		if signer, ok := plandoc.VerifySigner(operators, signatureDomain(r.PlanProgress), p.ID, r.Fingerprint, r.Signature); ok {
			r.Name = signer.Name
		} else if signer.Name != "" || !slices.Contains(clients, r.Fingerprint) {
			continue // a forged report of an operator, or one of a stranger
		} else {
			r.Signature = nil
		}
		running := r.State == api.PlanRunning && r.AgeSeconds <= int64(plandoc.ReportTTL/time.Second)
		if r.State != api.PlanDone && r.State != api.PlanCancelled && !running {
			r.State = api.PlanStopped
		}
		r.Name, r.Detail = api.OneLine(r.Name), api.OneLine(r.Detail)
		r.Done = min(max(r.Done, 0), len(p.Steps))
		other, known := newest[r.Fingerprint]
		supersedes := r.State == api.PlanCancelled || other.State != api.PlanCancelled && isNewer(r, other)
		if !known || supersedes {
			newest[r.Fingerprint] = r
		}
	}
	return slices.SortedFunc(maps.Values(newest), func(a, b api.PlanReport) int { return cmp.Compare(a.Name, b.Name) })
}

// hasAge is false for a report from a file or a journal, which has no age.
func hasAge(r api.PlanReport) bool { return r.AgeSeconds >= 0 }

func isNewer(a, b api.PlanReport) bool {
	return hasAge(a) && (!hasAge(b) || a.AgeSeconds < b.AgeSeconds)
}

// forStorage returns a report as it is stored, without what is true only at the moment.
func forStorage(r api.PlanReport) api.PlanReport {
	r.AgeSeconds, r.Done = -1, 0
	if r.State != api.PlanCancelled {
		r.State, r.Detail = api.PlanStopped, ""
	}
	return r
}

func reportOf(reports []api.PlanReport, fingerprint string) api.PlanReport {
	return wire.FindFirst(reports, func(r api.PlanReport) bool { return r.Fingerprint == fingerprint })
}

// post gives members the plan and the caller's progress. It returns their reports, unverified.
func (p *ReviewedPlan) post(
	ctx context.Context, c *client.Client, members []api.Endpoint, progress api.PlanProgress,
) []api.PlanReport {
	progress.Detail = fmt.Sprintf("%.*s", api.MaxPlanReport/4, api.OneLine(progress.Detail)) // up to 4 bytes per rune
	clients := p.ApproverClients()
	clients = clients[:min(len(clients), api.MaxPlanApprovers)] // further ones need the file
	return slices.Concat(queryMembers(ctx, members, func(ctx context.Context) ([]api.PlanReport, error) {
		q := api.PlanPostRequest{ID: p.ID, Approvers: clients, PlanProgress: progress}
		posted, err := c.PlanPost(ctx, q)
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) && !retry.IsUnknownRoute(err) { // it lacks the plan
			q.Document = p.Content
			posted, err = c.PlanPost(ctx, q)
		}
		return posted.Reports, err
	})...)
}

// SyncPlan compares the caller's own plan with the members' reports. It records a cancellation that came while no
// command ran. If the plan is done and the report of that was lost, it posts it again, since approvers wait for it.
func (e *Engine) SyncPlan(ctx context.Context, p *ReviewedPlan) error {
	own, members := p.Doc.Author, e.remainingMembers(p)
	j := e.journals.Journal(own, p.ID)
	cancellation, err := journal.Read[api.PlanReport](j, journal.RecordCancel)
	if err != nil || cancellation.Signature != nil || !p.Mine || !p.Approved {
		return err
	}
	for _, list := range queryMembers(ctx, members, e.Client.PlanList) {
		posted := wire.FindFirst(list.Plans, func(o api.PostedPlan) bool { return o.ID == p.ID })
		p.Reports = append(p.Reports, posted.Reports...)
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil {
		return err
	}
	switch last := reportOf(p.Reports, own); {
	case p.State == api.PlanCancelled:
		e.Notef("plan %.16s is not resumed: %v", p.ID, p.Refusal)
		return journal.Write(j, journal.RecordCancel, forStorage(findCancellation(p.Reports)))
	case p.State == api.PlanDone && hasAge(last) && last.Done < p.Done:
		p.post(ctx, e.Client, members, api.PlanProgress{State: p.State, Done: p.Done, Signature: last.Signature})
	}
	return nil
}

// authorWaitMessage says what an approver waits for.
func (r *Run) authorWaitMessage(lastSigned time.Time) string {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.State == api.PlanStopped && hasAge(report) {
		return fmt.Sprintf("the command of %s has stopped, and must be given again (%s)", report.Name,
			cmp.Or(report.Detail, "no reason is known"))
	}
	// An older report is about an earlier step, or still asks for the caller's last signature.
	if report.Detail != "" && report.Done >= r.next && time.Since(lastSigned) > 4*PostInterval {
		return report.Detail
	}
	return fmt.Sprintf("waiting for %s to carry out %s", r.plan.Author, r.plan.Steps[r.next])
}

// checkAuthorNotFinished returns an error if the author finished some time ago: nobody will carry out the next step.
func (r *Run) checkAuthorNotFinished() error {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.State != api.PlanDone || report.AgeSeconds <= int64(plandoc.ReportTTL/time.Second) {
		return nil
	}
	return hints.Wrap("there is nothing more to approve; if that result is wanted, the author gives the command again",
		fmt.Errorf("%s has finished the plan, but the cluster does not show the result of %s: "+
			"it may have been undone since", report.Name, r.plan.Steps[r.next]))
}

// authorHasFinished reports whether an approver can stop waiting for a last step that only the author can see.
// Without a report there is nothing to wait for: an author who has finished posts no more.
func (r *Run) authorHasFinished(last *plan.Step) bool {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if !hasAge(report) {
		r.Warnf("no node has the author's progress: ask %s whether %s has succeeded", r.plan.Author, last)
	}
	return !hasAge(report) || report.Done > last.Index
}

// missingApprovers returns the people whose approval would bring the ceremony of a step closer to its quorums.
func missingApprovers(step *plan.Step, c api.Ceremony) (people []fsm.Operator) {
	var rule fsm.KeyRule
	switch s := step.Terms.(type) {
	case *plan.RuleChange:
		rule = describe.RuleFromWire(s.Before)
	case *plan.KeyChange:
		rule = describe.RuleFromWire(s.Rule)
	}
	add := func(needed int, candidates []fsm.Operator) {
		rest := slices.DeleteFunc(slices.Clone(candidates), func(o fsm.Operator) bool {
			return wire.IsApprovedBy(c, o.Fingerprint().String())
		})
		if len(candidates)-len(rest) < needed {
			people = append(people, rest...)
		}
	}
	if (&fsm.CeremonyRequest{Kind: step.Ceremony}).NeedsOperators(&fsm.RuleRecord{Rule: rule}) {
		add(step.Operators.Approvals, step.Operators.Operators)
	}
	add(rule.Approvals, slices.DeleteFunc(rule.Named(), func(o fsm.Operator) bool {
		return rule.ExcludesAsker && o.Fingerprint().String() == step.Plan.Doc.Author
	}))
	return people
}

// notApprovedMessage names people, with the reason of each who has cancelled.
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
