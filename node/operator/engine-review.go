package operator

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// ReadPlan is ReviewPlan for the content of a file.
func (e *engine) ReadPlan(ctx context.Context, content []byte) (*reviewedPlan, error) {
	var posted api.PostedPlan
	if len(content) > 2*api.MaxPlan {
		return nil, invalid("this is not a plan: it has more than %d bytes", 2*api.MaxPlan)
	} else if err := textfile.JSON(content, &posted, true); err != nil {
		return nil, invalid("this is not a plan: %w", err)
	}
	own, err := e.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	p, err := e.reviewPosted(posted, own)
	if err == nil {
		e.refuseOvertaken(ctx, p)
		e.forecast(ctx, p)
	}
	return p, err
}

func (e *engine) reviewPosted(posted api.PostedPlan, own string) (*reviewedPlan, error) {
	if api.PlanID(posted.Document) != posted.ID {
		return nil, invalid("the plan was changed: its content does not match its ID")
	}
	p, err := parseForReview(posted.Document)
	if err != nil {
		return nil, err
	}
	return p, e.reviewPlan(p, own, posted.Reports)
}

// reviewPlan sets the exported fields of a plan from its document, the pins, the journal and some reports.
func (e *engine) reviewPlan(p *reviewedPlan, own string, reports []api.PlanReport) error {
	j, doc := e.journals.of(own, p.id), p.doc
	approval, approvalErr := readRecord[api.PlanReport](j, recordApproval)
	cancel, cancelErr := readRecord[api.PlanReport](j, recordCancel)
	done, doneErr := readRecord[int](j, recordDone)
	if err := cmp.Or(approvalErr, cancelErr, doneErr); err != nil {
		return err
	}
	operators := e.trust.File.Operators.Operators
	p.Mine, p.Approved = doc.Author == own, approval.Signature != nil
	p.Reports = p.verifyReports(operators, append(slices.Clone(reports), approval, cancel))
	author, _ := plandoc.Signer(operators, plandoc.DomainApproval, p.id, doc.Author, nil)
	p.Author = cmp.Or(author.Name, "unknown")
	report := reportOf(p.Reports, doc.Author)
	if cancel.Signature == nil {
		cancel = cancellationIn(p.Reports)
	}
	p.State, p.Done = api.PlanStopped, done
	if !p.Mine {
		p.Done = max(done, report.Done)
	}
	switch p.Refusal = checkPlan(e.session, p.parsedPlan, p.overtaken); {
	case author.Name == "" || report.Signature == nil && !p.drafted:
		p.Refusal = hints.With("its author must be an operator, and give the command again",
			errors.New("the plan does not have the signature of its author"))
	case cancel.Signature != nil && done < len(p.steps):
		p.State, p.Refusal = api.PlanCancelled, cancelledBy(cancel)
	case p.Done >= len(p.steps):
		p.State = api.PlanDone
	case report.State == api.PlanRunning:
		p.State = api.PlanRunning
	}
	p.StepReviews = p.explainSteps()
	p.Lines = e.explainPlan(p)
	return nil
}

func (e *engine) explainPlan(p *reviewedPlan) []reviewLine {
	return explainPlan(e.session, planSummary{
		id: p.id, doc: p.doc, Author: p.Author, Approved: p.Approved, Steps: p.StepReviews, effects: p.effects,
	})
}

func (p *reviewedPlan) posted() api.PostedPlan {
	posted := api.PostedPlan{ID: p.id, Document: p.content}
	for _, report := range p.Reports {
		posted.Reports = append(posted.Reports, undated(report))
	}
	return posted
}

// ApprovePlan signs a plan and records that in the caller's journal, unless it is there already.
func (e *engine) ApprovePlan(ctx context.Context, p *reviewedPlan) error {
	own, err := e.preparePlans(ctx)
	if err != nil {
		return err
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil || p.Refusal != nil || p.Approved {
		return cmp.Or(err, p.Refusal)
	}
	e.cancelOvertaken(ctx, p)
	return e.recordDecision(ctx, p, recordApproval, api.PlanProgress{State: api.PlanStopped})
}

// recordDecision signs the caller's approval or cancellation, and writes it to the journal with the plan.
func (e *engine) recordDecision(ctx context.Context, p *reviewedPlan, record string, decision api.PlanProgress) error {
	signed, err := e.signStatement(ctx, domainOf(decision), []byte(p.id))
	if err != nil {
		return err
	}
	decision.Signature = signed.Signature
	own := signed.Operator.String()
	j := e.journals.of(own, p.id)
	if err := writeRecord(j, recordPlan, p.posted()); err != nil {
		return err
	}
	if err := writeRecord(j, record, undated(api.PlanReport{Fingerprint: own, PlanProgress: decision})); err != nil {
		return err
	}
	return e.reviewPlan(p, own, p.Reports)
}

func domainOf(report api.PlanProgress) fsm.Domain {
	if report.State == api.PlanCancelled {
		return plandoc.DomainCancel
	}
	return plandoc.DomainApproval
}
