package engine

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file builds a plan's review, the explanation that the caller reads before approving, and records the caller's
// decision in their local journal. A report contains one person's signed approval or cancellation, and their unsigned
// progress. A posted plan is a plan's document with its reports, as exchanged through the members or in a file.

// ReadPlan is like [Engine.ReviewPlan], but reads the plan from the content of a plan file.
func (e *Engine) ReadPlan(ctx context.Context, content []byte) (*ReviewedPlan, error) {
	const rejectUnknownFields = true
	var posted api.PostedPlan
	if len(content) > 2*api.MaxPlan {
		return nil, session.Invalidf("invalid plan file: larger than %d bytes", 2*api.MaxPlan)
	} else if err := textfile.JSON(content, &posted, rejectUnknownFields); err != nil {
		return nil, session.Invalidf("invalid plan file: %w", err)
	}
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		if own, ok := e.identifyWithoutRefresh(ctx); ok {
			if p, reviewErr := e.reviewPosted(posted, own); reviewErr == nil && gate.AwaitsRestore(e.Session, p.Plan) {
				return p, nil
			}
		}
		return nil, err
	}
	p, err := e.reviewPosted(posted, own)
	if err == nil {
		// Both calls query the members, and store their findings in p.
		e.refuseInfeasible(ctx, p) // sets p.Refusal if a change in the cluster has made a step impossible
		e.AddForecast(ctx, p)      // adds the plan's expected effects to the review
	}
	return p, err
}

// reviewPosted checks that a posted plan's document matches its ID, and then parses and reviews it. own is the caller's
// fingerprint.
func (e *Engine) reviewPosted(posted api.PostedPlan, own string) (*ReviewedPlan, error) {
	if api.PlanID(posted.Document) != posted.ID {
		return nil, session.Invalidf("the plan was changed: its content does not match its ID; " +
			"ask the plan's author for a new copy")
	}
	p, err := parseForReview(posted.Document)
	if err != nil {
		return nil, err
	}
	return p, e.reviewPlan(p, own, posted.Reports)
}

// reviewPlan computes the author, state, reports and review of p from its document, the cluster file, the journal and
// reports, which may be unverified. own is the caller's fingerprint. A reason to reject the plan is stored in
// p.Refusal. An error means that the journal could not be read.
func (e *Engine) reviewPlan(p *ReviewedPlan, own string, reports []api.PlanReport) error {
	j, doc := e.journals.Journal(own, p.ID), p.Doc
	approval, approvalErr := journal.Read[api.PlanReport](j, journal.RecordApproval)
	recordedCancel, cancelErr := journal.Read[api.PlanReport](j, journal.RecordCancel)
	confirmedDone, doneErr := journal.Read[int](j, journal.RecordDone)
	if err := cmp.Or(approvalErr, cancelErr, doneErr); err != nil {
		return err
	}

	// Verify the reports, and find the author's report and any cancellation among them.
	operators := e.Trust.File.Operators.Operators
	p.Mine, p.Approved = doc.Author == own, approval.Signature != nil
	p.Reports = p.verifyReports(operators, append(slices.Clone(reports), approval, recordedCancel))
	isAuthor := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == doc.Author }
	author := wire.FindFirst(operators, isAuthor) // zero if the author is not a pinned operator
	p.Author = cmp.Or(author.Name, "unknown")
	authorReport := reportOf(p.Reports, doc.Author) // its signature, if any, has been verified
	cancel := recordedCancel
	if recordedCancel.Signature == nil {
		cancel = findCancellation(p.Reports)
	}

	// There are two counts of finished steps. confirmedDone comes from the caller's own journal. p.Done may instead
	// come from the author's report, whose progress is unsigned and could be forged. A cancellation is therefore
	// ignored only if confirmedDone shows that every step has finished.
	p.State, p.Done = api.PlanStopped, confirmedDone
	if !p.Mine {
		p.Done = max(confirmedDone, authorReport.Done)
	}
	p.Refusal = gate.CheckPlan(e.Session, p.Plan, p.infeasibleErr)
	switch {
	case author.Name == "" || (authorReport.Signature == nil && !p.drafted): // the caller's own draft is not signed yet
		p.Refusal = hints.Wrap("ask the plan's author, who must be an operator, to run their command again",
			errors.New("the plan is not signed by its author"))
	case cancel.Signature != nil && confirmedDone < len(p.Steps):
		p.State, p.Refusal = api.PlanCancelled, cancellationErr(cancel)
	case p.Done >= len(p.Steps):
		p.State = api.PlanDone
	case authorReport.State == api.PlanRunning:
		p.State = api.PlanRunning
	}
	p.StepReviews = p.ExplainSteps()
	p.Lines = e.explainPlan(p)
	return nil
}

// AddCardWarnings adds warnings to the review of each step that adopts the existing keys on a node's card. warnings is
// keyed by node ID, as in [Draft.CardWarnings].
func (e *Engine) AddCardWarnings(p *ReviewedPlan, warnings map[string][]string) {
	for _, step := range p.Steps {
		if adopt, ok := step.Terms.(*plan.Adopt); ok {
			step.Warnings = append(step.Warnings, warnings[adopt.Node]...)
		}
	}
	p.StepReviews = p.ExplainSteps()
	p.Lines = e.explainPlan(p)
}

// explainPlan returns the lines of the plan's review.
func (e *Engine) explainPlan(p *ReviewedPlan) []review.Line {
	effects := p.forecast
	if p.Restore != nil {
		effects = slices.Concat(p.Restore.Lines, effects)
	}
	return review.ExplainPlan(e.Session, review.PlanSummary{
		ID: p.ID, Doc: p.Doc, Author: p.Author, Approved: p.Approved, Steps: p.StepReviews, Effects: effects,
		Unapproved: p.DescribeUnapproved(),
	})
}

// BriefReview returns the steps and the summary of a shortened review. See [review.Shorten].
func (p *ReviewedPlan) BriefReview() (steps, summary []review.Line) {
	return review.Shorten(p.StepReviews, p.Lines)
}

// ToPostedPlan returns the plan with its reports, in the form for a file or the journal.
func (p *ReviewedPlan) ToPostedPlan() api.PostedPlan {
	posted := api.PostedPlan{ID: p.ID, Document: p.Content}
	for _, report := range p.Reports {
		posted.Reports = append(posted.Reports, forStorage(report))
	}
	return posted
}

// ApprovePlan checks a plan again, signs it, and records the approval in the caller's journal, unless the journal
// already has one. It returns p.Refusal if the check fails. If p replaces a plan that a change in the cluster has made
// impossible, that plan is cancelled.
func (e *Engine) ApprovePlan(ctx context.Context, p *ReviewedPlan) error {
	own, err := e.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return err
	}
	if err := e.reviewPlan(p, own, p.Reports); err != nil || p.Refusal != nil {
		return cmp.Or(err, p.Refusal)
	} else if p.Approved {
		return nil
	}
	if p.BeforeApproval != nil {
		if err := p.BeforeApproval(ctx); err != nil {
			return err
		}
	}
	restoreSignature, err := e.signRestore(ctx, p, own)
	if err != nil {
		return err
	}
	e.cancelPreviousIfInfeasible(ctx, p)
	// An approval has no state of its own. The caller's program is not following the plan yet, so it reports "stopped".
	approval := api.PlanProgress{State: api.PlanStopped, RestoreSignature: restoreSignature}
	return e.recordDecision(ctx, p, journal.RecordApproval, approval)
}

// recordDecision signs the caller's approval or cancellation, and writes it to the journal with the plan. record names
// the journal record: [journal.RecordApproval] or [journal.RecordCancel]. It then updates p to reflect the decision.
func (e *Engine) recordDecision(ctx context.Context, p *ReviewedPlan, record string, decision api.PlanProgress) error {
	signed, err := e.SignStatement(ctx, signatureDomain(decision), []byte(p.ID))
	if err != nil {
		return err
	}
	decision.Signature = signed.Signature
	own := signed.Operator.String()
	j := e.journals.Journal(own, p.ID)
	if err := journal.Write(j, journal.RecordPlan, p.ToPostedPlan()); err != nil {
		return err
	}
	report := forStorage(api.PlanReport{Fingerprint: own, PlanProgress: decision})
	if err := journal.Write(j, record, report); err != nil {
		return err
	}
	return e.reviewPlan(p, own, p.Reports)
}

// signatureDomain returns the domain in which a report is signed. Separate domains prevent an approval from being
// presented as a cancellation, and the reverse.
func signatureDomain(report api.PlanProgress) fsm.Domain {
	if report.State == api.PlanCancelled {
		return plandoc.DomainCancel
	}
	return plandoc.DomainApproval
}
