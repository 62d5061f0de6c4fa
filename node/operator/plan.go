package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// Plan is a list of steps that each approver reviews once. Show it to the user, call [Operator.ApprovePlan], and then
// call [Operator.FollowPlan]. The caller's decisions and progress are recorded in a local journal.
//
// The operator who creates a plan is its author. Everyone who follows the plan posts reports of their progress to the
// members, from which the other approvers read them.
//
// Unless stated otherwise, the fields are derived locally from the signed plan. Changing a field does not change what
// is signed.
type Plan struct {
	// ID is the SHA-256 of the plan's document, in hexadecimal.
	ID string `json:"id"`
	// Intention and Reason are free text from the author.
	Intention string `json:"intention"`
	Reason    string `json:"reason,omitempty"`
	// Author is the name of the operator whose program executes the steps. Mine is true if the caller is the author.
	Author   string    `json:"author"`
	Mine     bool      `json:"mine"`
	Created  time.Time `json:"created"`
	Deadline time.Time `json:"deadline"`
	// Lines explain the plan as a whole. An approver must see Steps too.
	Lines []Line     `json:"-"`
	Steps []PlanStep `json:"steps"`
	// Needed is how many operators must approve. Approved is true if the journal records the caller's approval.
	Needed   int  `json:"needed"`
	Approved bool `json:"approved"`
	// State and Done, the number of finished steps, are from the caller's journal or from the author's report.
	State api.PlanState `json:"state"`
	Done  int           `json:"done"`
	// Reports come from the people who are following the plan. Only the operators' signatures in them are verified.
	Reports []api.PlanReport `json:"reports"`
	// Refusal, if not nil, is the reason why the plan cannot be approved or continued.
	Refusal error `json:"-"`
	// Headline, if set, repeats a warning from Lines that should be shown first.
	Headline string `json:"headline,omitempty"`

	inner *engine.ReviewedPlan
}

// PlanStep is one step of a [Plan], as an approver sees it. Its texts have no control characters.
type PlanStep struct {
	Kind    string   `json:"kind"`
	Text    string   `json:"text"`
	Details []string `json:"details,omitempty"`
	// Ceremony is the kind of the ceremony that the step may need.
	Ceremony string `json:"ceremony,omitempty"`
	// SeesDKEK names the hosts that see the DKEK, or pass enough shares of it to their devices.
	SeesDKEK []string `json:"sees_dkek,omitempty"`
	// Final describes what cannot be undone, and Pauses describes what is unavailable during the step.
	Final    string   `json:"final,omitempty"`
	Pauses   string   `json:"pauses,omitempty"`
	Warnings []string `json:"warnings,omitempty"`
}

// Brief returns a shorter review than Steps and Lines, in which only the summary states the risks.
func (p *Plan) Brief() (steps, summary []Line) {
	briefSteps, briefSummary := p.inner.BriefReview()
	return publicLines(briefSteps), publicLines(briefSummary)
}

// publicPlan converts a plan, which may be nil, to its public form. It returns err unchanged.
func publicPlan(inner *engine.ReviewedPlan, err error) (*Plan, error) {
	if inner == nil {
		return nil, err
	}
	return new(Plan).update(inner), err
}

// update sets all fields of p from inner, and returns p.
func (p *Plan) update(inner *engine.ReviewedPlan) *Plan {
	doc := inner.Doc
	*p = Plan{
		ID: inner.ID, Intention: doc.Intention, Reason: doc.Reason, Author: inner.Author, Mine: inner.Mine,
		Created: doc.Created, Deadline: doc.Deadline, Needed: doc.Operators.Approvals, Approved: inner.Approved,
		State: inner.State, Done: inner.Done, Reports: inner.Reports, Refusal: inner.Refusal,
		Lines: publicLines(inner.Lines), Steps: make([]PlanStep, len(inner.StepReviews)), inner: inner,
	}
	for i, stepReview := range inner.StepReviews {
		p.Steps[i] = PlanStep(stepReview)
		p.Headline = cmp.Or(p.Headline, inner.Steps[i].Headline) // the first headline of any step
	}
	return p
}

// internal returns a shallow copy of p.inner for the engine to modify, because copies of a Plan share that pointer.
// The copy has p.Reports, which the caller may have changed and which the engine verifies again.
func (p *Plan) internal() *engine.ReviewedPlan {
	inner := *cmp.Or(p.inner, &engine.ReviewedPlan{Plan: &plan.Plan{}}) // nil if the caller constructed p
	inner.Reports = p.Reports
	return &inner
}

// Encode returns the plan as a file for [Operator.ReadPlan]. The author must have approved it.
func (p *Plan) Encode() ([]byte, error) {
	return json.MarshalIndent(p.internal().ToPostedPlan(), "", "  ")
}

// Plans reviews and returns the plans that are posted on the members or stored in the caller's journal, newest first.
func (op *Operator) Plans(ctx context.Context) ([]*Plan, error) {
	found, err := op.engine.ListPlans(ctx)
	var plans []*Plan
	for _, inner := range found {
		plans = append(plans, new(Plan).update(inner))
	}
	return plans, err
}

// ReviewPlan fetches a plan by its ID or a prefix of it, explains it, and checks it against the members and operators
// that are pinned in the caller's cluster file. It signs nothing.
func (op *Operator) ReviewPlan(ctx context.Context, id string) (*Plan, error) {
	return publicPlan(op.engine.ReviewPlan(ctx, id))
}

// ReadPlan is like [Operator.ReviewPlan], but reads the plan from the output of [Plan.Encode].
func (op *Operator) ReadPlan(ctx context.Context, content []byte) (*Plan, error) {
	return publicPlan(op.engine.ReadPlan(ctx, content))
}

// ApprovePlan signs a plan and records the approval in the caller's journal, unless it is already recorded. It signs
// no step, and does not send the approval to any node. If p replaces a plan that a change of shares or devices has made
// infeasible, the replaced plan is cancelled.
func (op *Operator) ApprovePlan(ctx context.Context, p *Plan) error {
	inner := p.internal()
	defer p.update(inner)
	return op.engine.ApprovePlan(ctx, inner)
}

// UnacceptedMembers returns the existing members that p retains and the caller has not accepted. They may receive
// shares, and following p accepts them, so a program must not approve p unless a person has compared their keys.
// The nodes that p itself lets join are not included: its author took their keys from their codes.
func (op *Operator) UnacceptedMembers(p *Plan) []api.Endpoint {
	var keys []string
	for _, m := range p.internal().Doc.Members {
		// m.Joins is also set for a member that has joined with a token, and that the author has only named.
		isJoinStep := func(step *plan.Step) bool {
			join, ok := step.Terms.(*plan.Join)
			return ok && join.Node == m.ID
		}
		if !m.Leaves && !slices.ContainsFunc(p.internal().Steps, isJoinStep) {
			keys = append(keys, m.Fingerprint)
		}
	}
	return op.session.UnacceptedMembersByKey(keys)
}

// PlanOptions are the caller's own settings for following a plan. They are not part of the plan.
type PlanOptions struct {
	// Progress, if set, is called when the number of finished steps or the reason for waiting changes. The first call
	// comes after the plan has been sent to the nodes, so the other approvers can then fetch it by its ID.
	Progress func(done int, detail string)
	// Folder is the directory for backups and escrow files. If it is empty, the author uses the current directory, and
	// other approvers store nothing.
	Folder string
	// EscrowKeys, if set, returns the caller's age keys, with which their own escrow file is checked.
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
	// SendShare applies to a restore, and to a reshare from escrow files. It decrypts the caller's escrow file with
	// EscrowKeys, and sends the share, encrypted, to the node at which the plan expects it. It tries the escrow file
	// in the caller's own [DKEKSource] first. It then searches that source's directory, or [PlanOptions.Folder] if the
	// source names no directory. If the share cannot be sent, the result is only a warning.
	SendShare bool
}

// ShareRecipient returns the name of the node to which [PlanOptions].SendShare sends the caller's share during p, or
// the reason why no share can be sent. It sends nothing. Show the result with the review, before the caller approves.
func (op *Operator) ShareRecipient(ctx context.Context, p *Plan, options PlanOptions) (node string, _ error) {
	return op.engine.ShareRecipient(ctx, p.internal(), engine.Options(options))
}

// EscrowPeople returns the people from whose escrow files p obtains the DKEK, or nil if it uses no escrow files. The
// plan requires the share of each of them, whichever operators approve it.
func (p *Plan) EscrowPeople() []string {
	for _, step := range p.internal().Steps {
		if source := plan.StepSource(step); source != nil {
			return slices.Clone(source.People)
		}
	}
	return nil
}

// FollowPlan takes part in a plan until the plan ends, and keeps p up to date. The caller must have approved the plan.
// If the caller is the author, FollowPlan executes the steps. For every caller, it signs each ceremony that the plan
// permits, and returns [ErrPlanDiffers] if any other ceremony claims to be a step.
//
// It can be interrupted at any time and called again. It may prompt with [TopicRepeatStep]. If a callback calls other
// methods of the Operator, those calls are not part of the plan, and sign as usual.
func (op *Operator) FollowPlan(ctx context.Context, p *Plan, options PlanOptions) error {
	inner := p.internal()
	defer p.update(inner)
	progress := options.Progress
	// The engine modifies only inner. Copy its progress to p before each callback, which may read p.
	options.Progress = func(done int, detail string) {
		p.State, p.Done, p.Reports = inner.State, inner.Done, inner.Reports
		p.Mine, p.Approved, p.Refusal = inner.Mine, inner.Approved, inner.Refusal
		if progress != nil {
			progress(done, detail)
		}
	}
	return op.engine.FollowPlan(ctx, inner, engine.Options(options))
}

// CancelPlan cancels a plan for the caller, denies its ceremonies that are still waiting for approvals, and notifies
// the other approvers. If the caller is an operator, their programs stop and the plan's join tokens are revoked.
// Finished steps are not undone, and approved ceremonies continue.
func (op *Operator) CancelPlan(ctx context.Context, p *Plan, reason string) error {
	inner := p.internal()
	defer p.update(inner)
	return op.engine.CancelPlan(ctx, inner, reason)
}
