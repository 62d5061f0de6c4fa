package operator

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
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

const (
	boardTimeout = 3 * time.Second // for the answer of one member
	postEvery    = time.Second     // while a plan is followed
)

// askEach sends a request to all members at once, and returns the answers that arrive in time.
func askEach[T any](ctx context.Context, members []api.Endpoint, ask func(context.Context) (T, error)) (answers []T) {
	var group sync.WaitGroup
	var mu sync.Mutex
	for _, m := range members {
		group.Go(func() {
			ctx, cancel := approvalwait.Timeout(client.WithMember(ctx, m), boardTimeout)
			defer cancel()
			if answer, err := ask(ctx); err == nil {
				mu.Lock()
				defer mu.Unlock()
				answers = append(answers, answer)
			}
		})
	}
	group.Wait()
	return answers
}

// Plans reviews the plans that the members carry and those in the caller's journal, newest first.
func (op *Operator) Plans(ctx context.Context) ([]*Plan, error) { return op.plansWith(ctx, "") }

// ReviewPlan fetches a plan by its ID or a prefix of it, explains it, and checks it against the pins. It signs nothing.
func (op *Operator) ReviewPlan(ctx context.Context, id string) (*Plan, error) {
	switch plans, err := op.plansWith(ctx, strings.ToLower(id)); {
	case err != nil:
		return nil, err
	case len(plans) > 1:
		return nil, invalid("%d plans have an ID that begins with %.64q", len(plans), id)
	case len(plans) == 1:
		op.forecast(ctx, plans[0])
		return plans[0], nil
	}
	return nil, &api.Error{Code: api.CodeNotFound, Message: fmt.Sprintf("there is no plan %.64q", id),
		Hint: "see nodectl plan list; nodes forget plans when they restart, until the author gives the command again; " +
			"if all nodes run 0.3.0 or older, upgrade one, or ask the author for the file of --plan-out"}
}

func (op *Operator) plansWith(ctx context.Context, prefix string) ([]*Plan, error) {
	own, err := op.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	stored, err := op.journalPlans(own, prefix)
	if err != nil {
		return nil, err
	}
	boards := askEach(ctx, op.trust.Members(), func(ctx context.Context) (found []api.PostedPlan, _ error) {
		list, err := op.client.PlanList(ctx)
		for _, posted := range list.Plans {
			posted.Document = stored[posted.ID].Document
			if posted.Document == nil && strings.HasPrefix(posted.ID, prefix) {
				shown, _ := op.client.PlanShow(ctx, api.PlanQuery{ID: posted.ID}) // another member may have it
				posted.Document = shown.Document
			}
			if strings.HasPrefix(posted.ID, prefix) {
				found = append(found, posted)
			}
		}
		return found, err
	})
	for _, posted := range slices.Concat(boards...) {
		if api.PlanID(posted.Document) != posted.ID {
			posted.Document = stored[posted.ID].Document
		}
		posted.Reports = append(posted.Reports, stored[posted.ID].Reports...)
		stored[posted.ID] = posted
	}
	for id, posted := range stored {
		if posted.Document == nil { // on a slow link, one operator's large plans must not hide those of others
			op.note("plan %.16q is left out, as no member has sent it in time: try nodectl plan show with that ID", id)
			delete(stored, id)
		}
	}
	plans, err := op.reviewAll(stored, own)
	op.refuseOvertaken(ctx, plans...)
	return plans, cmp.Or(err, ctx.Err())
}

// reviewAll returns the plans that can be parsed, newest first.
func (op *Operator) reviewAll(all map[string]api.PostedPlan, own string) (plans []*Plan, _ error) {
	for id, posted := range all {
		if p, err := op.reviewPosted(posted, own); errors.Is(err, ErrInvalid) {
			op.note("plan %.16s is left out: %v", id, err)
		} else if err != nil {
			return nil, err
		} else {
			plans = append(plans, p)
		}
	}
	slices.SortFunc(plans, func(a, b *Plan) int {
		return cmp.Or(b.Created.Compare(a.Created), cmp.Compare(a.id, b.id))
	})
	return plans, nil
}

// approverClients returns the fingerprints of the clients who may have to sign a step.
func (p *Plan) approverClients() (all []string) {
	for _, at := range p.steps {
		all = append(all, at.approvers...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// verifyReports returns one report for each person: their cancellation, or else the newest. A report keeps its
// signature only if that is verified, which is not possible for approver clients.
func (p *Plan) verifyReports(operators []api.OperatorKey, reports []api.PlanReport) []api.PlanReport {
	newest, clients := map[string]api.PlanReport{}, p.approverClients()
	for _, r := range reports {
		if signer, ok := plandoc.Signer(operators, domainOf(r.PlanProgress), p.id, r.Fingerprint, r.Signature); ok {
			r.Name = signer.Name
		} else if r.Signature = nil; signer.Name != "" || !slices.Contains(clients, r.Fingerprint) {
			continue
		}
		if r.State != api.PlanDone && r.State != api.PlanCancelled &&
			(r.State != api.PlanRunning || r.AgeSeconds > int64(plandoc.ReportLasts/time.Second)) {
			r.State = api.PlanStopped
		}
		r.Name, r.Detail, r.Done = api.OneLine(r.Name), api.OneLine(r.Detail), min(max(r.Done, 0), len(p.steps))
		other, known := newest[r.Fingerprint]
		if !known || r.State == api.PlanCancelled || other.State != api.PlanCancelled && isNewer(r, other) {
			newest[r.Fingerprint] = r
		}
	}
	return slices.SortedFunc(maps.Values(newest), func(a, b api.PlanReport) int { return cmp.Compare(a.Name, b.Name) })
}

// isNewer compares the ages of two reports. One from a file or a journal has none: see undated.
func isNewer(a, b api.PlanReport) bool {
	return a.AgeSeconds >= 0 && (b.AgeSeconds < 0 || a.AgeSeconds < b.AgeSeconds)
}

// undated returns a report as it is stored, without what is true only at the moment.
func undated(r api.PlanReport) api.PlanReport {
	if r.AgeSeconds, r.Done = -1, 0; r.State != api.PlanCancelled {
		r.State, r.Detail = api.PlanStopped, ""
	}
	return r
}

func reportOf(reports []api.PlanReport, fingerprint string) api.PlanReport {
	if i := slices.IndexFunc(reports, func(r api.PlanReport) bool { return r.Fingerprint == fingerprint }); i >= 0 {
		return reports[i]
	}
	return api.PlanReport{}
}

// cancellationIn returns the cancellation of an operator among verified reports, or zero.
func cancellationIn(reports []api.PlanReport) api.PlanReport {
	for _, r := range reports {
		if r.State == api.PlanCancelled && r.Signature != nil {
			return r
		}
	}
	return api.PlanReport{}
}

func cancelledBy(r api.PlanReport) error {
	who := strings.TrimSuffix(cmp.Or(r.Name, "you")+": "+r.Detail, ": ")
	return hints.With("finished steps stay in force; the author's command makes a new plan for what is left",
		fmt.Errorf("%w by %s", ErrPlanCancelled, who))
}

// post gives members the plan and the caller's progress. It returns their reports, unverified.
func (p *Plan) post(
	ctx context.Context, c *client.Client, members []api.Endpoint, progress api.PlanProgress,
) []api.PlanReport {
	progress.Detail = fmt.Sprintf("%.*s", api.MaxPlanReport/4, api.OneLine(progress.Detail))
	clients := p.approverClients()
	clients = clients[:min(len(clients), api.MaxPlanApprovers)] // further ones need the file
	return slices.Concat(askEach(ctx, members, func(ctx context.Context) ([]api.PlanReport, error) {
		q := api.PlanPostRequest{ID: p.id, Approvers: clients, PlanProgress: progress}
		posted, err := c.PlanPost(ctx, q)
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) && !retry.IsUnknownRoute(err) {
			q.Document = p.content
			posted, err = c.PlanPost(ctx, q)
		}
		return posted.Reports, err
	})...)
}

// syncPlan compares the caller's own plan with the members' reports. It records a cancellation that came while no
// command ran. If the plan is done and the report of that was lost, it posts it again, since approvers wait for it.
func (op *Operator) syncPlan(ctx context.Context, p *Plan) error {
	own, members := p.doc.Author, op.witnessesOf(p)
	j := op.journalOf(own, p.id)
	if known, err := readRecord[api.PlanReport](j, recordCancel); err != nil || known.Signature != nil ||
		!p.Mine || !p.Approved {
		return err
	}
	for _, list := range askEach(ctx, members, op.client.PlanList) {
		if i := slices.IndexFunc(list.Plans, func(o api.PostedPlan) bool { return o.ID == p.id }); i >= 0 {
			p.Reports = append(p.Reports, list.Plans[i].Reports...)
		}
	}
	if err := op.reviewPlan(p, own, p.Reports); err != nil {
		return err
	}
	switch last := reportOf(p.Reports, own); {
	case p.State == api.PlanCancelled:
		op.note("plan %.16s is not resumed: %v", p.id, p.Refusal)
		return writeRecord(j, recordCancel, undated(cancellationIn(p.Reports)))
	case p.State == api.PlanDone && last.AgeSeconds >= 0 && last.Done < p.Done:
		p.post(ctx, op.client, members, api.PlanProgress{State: p.State, Done: p.Done, Signature: last.Signature})
	}
	return nil
}

// CancelPlan ends a plan for the caller, denies its ceremonies that still wait for approvals, and tells the others,
// whose programs stop if the caller is an operator. Finished steps stay in force, and approved ceremonies go on.
func (op *Operator) CancelPlan(ctx context.Context, p *Plan, reason string) error {
	decision := api.PlanProgress{State: api.PlanCancelled, Detail: api.OneLine(reason)}
	if err := op.recordDecision(ctx, p, recordCancel, decision); err != nil {
		return err
	}
	_, own, err := op.signer(ctx)
	if err != nil {
		return err
	}
	decision.Signature, decision.Done = reportOf(p.Reports, own).Signature, p.Done
	if p.post(ctx, op.client, op.witnessesOf(p), decision) == nil {
		op.warn("no node has taken the cancellation: tell the other approvers yourself")
	}
	if op.trust.File.Cluster.ID == "" {
		return nil
	}
	list, err := op.client.CeremonyList(op.traced(ctx), api.CeremonyListQuery{Open: true, Limit: api.MaxPage})
	for _, c := range list.Ceremonies {
		if at := p.stepNamedBy(c.Reason); at != nil {
			err = errors.Join(err, op.denyStep(ctx, at, c.ID, decision.Detail))
		}
	}
	return err
}

// denyStep denies a ceremony of a cancelled plan, unless the nodes are already carrying it out.
func (op *Operator) denyStep(ctx context.Context, at *planned, id, reason string) error {
	c, err := op.client.CeremonyShow(op.traced(ctx), api.CeremonyQuery{ID: id})
	if err != nil || hasEnded(c) {
		return err
	}
	if o, err := fsm.ParseOpen(c.Open); err != nil || at.plan.stepNamedBy(o.Reason) != at {
		return err
	} else if c.State == api.CeremonyApproved && o.Permit == nil {
		op.note("%s is already approved, and goes on: nodectl ceremony show %s", at, c.ID)
		return nil
	}
	reason = strings.TrimSuffix(fmt.Sprintf("%v: %.200s", ErrPlanCancelled, reason), ": ")
	if _, err = op.sign(ctx, fsm.DomainDeny, c, reason); err == nil {
		op.say("denied ceremony %s of %s", c.ID, at)
	}
	return err
}
