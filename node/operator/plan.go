package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// Plan is a list of steps that each approver reviews once. Show it, call [Operator.ApprovePlan], and then
// [Operator.FollowPlan]. Unless a field says otherwise, this program derives it from the signed steps. Changing a
// field does not change what is signed.
type Plan struct {
	// ID is the SHA-256 of the plan's document, in hexadecimal.
	ID string `json:"id"`
	// Intention and Reason are the author's own words.
	Intention string `json:"intention"`
	Reason    string `json:"reason,omitempty"`
	// Author is the name of the operator whose program carries the steps out. Mine says that this is the caller.
	Author   string    `json:"author"`
	Mine     bool      `json:"mine"`
	Created  time.Time `json:"created"`
	Deadline time.Time `json:"deadline"`
	// Lines explain the plan as a whole. An approver must see Steps too.
	Lines []Line     `json:"-"`
	Steps []PlanStep `json:"steps"`
	// Needed is how many operators must approve. Approved says that the caller's journal has the caller's approval.
	Needed   int  `json:"needed"`
	Approved bool `json:"approved"`
	// State and Done, the number of finished steps, are from the caller's journal or from the author's report.
	State api.PlanState `json:"state"`
	Done  int           `json:"done"`
	// Reports say who follows the plan. Only the signatures of operators in them are verified.
	Reports []api.PlanReport `json:"reports"`
	// Refusal says why the plan cannot be approved or continued.
	Refusal error `json:"-"`
	// Headline, if set, is the one of the warnings in Lines that should also be shown first.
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
	// Final says what cannot be undone, and Pauses what does not work meanwhile.
	Final    string   `json:"final,omitempty"`
	Pauses   string   `json:"pauses,omitempty"`
	Warnings []string `json:"warnings,omitempty"`
}

// publicPlan returns the public form of a plan, which may be nil, and passes err on.
func publicPlan(inner *engine.ReviewedPlan, err error) (*Plan, error) {
	if inner == nil {
		return nil, err
	}
	return new(Plan).update(inner), err
}

// update sets all fields, and returns p.
func (p *Plan) update(inner *engine.ReviewedPlan) *Plan {
	doc := inner.Doc
	*p = Plan{
		ID: inner.ID, Intention: doc.Intention, Reason: doc.Reason, Author: inner.Author, Mine: inner.Mine,
		Created: doc.Created, Deadline: doc.Deadline, Needed: doc.Operators.Approvals, Approved: inner.Approved,
		State: inner.State, Done: inner.Done, Reports: inner.Reports, Refusal: inner.Refusal,
		Lines: publicLines(inner.Lines), Steps: make([]PlanStep, len(inner.StepReviews)), inner: inner,
	}
	for i, s := range inner.StepReviews {
		p.Steps[i], p.Headline = PlanStep(s), cmp.Or(p.Headline, inner.Steps[i].Headline)
	}
	return p
}

// internal returns a copy for one call to change, since copies of a Plan share p.inner. The reports that the caller has
// left in p are verified again.
func (p *Plan) internal() *engine.ReviewedPlan {
	inner := *cmp.Or(p.inner, &engine.ReviewedPlan{Plan: &plan.Plan{}})
	inner.Reports = p.Reports
	return &inner
}

// Encode returns the plan as a file for [Operator.ReadPlan]. The author must have approved it.
func (p *Plan) Encode() ([]byte, error) {
	return json.MarshalIndent(p.internal().ToPostedPlan(), "", "  ")
}

// Plans reviews the plans that the members carry and those in the caller's journal, newest first.
func (op *Operator) Plans(ctx context.Context) ([]*Plan, error) {
	found, err := op.engine.ListPlans(ctx)
	var plans []*Plan
	for _, inner := range found {
		plans = append(plans, new(Plan).update(inner))
	}
	return plans, err
}

// ReviewPlan fetches a plan by its ID or a prefix of it, explains it, and checks it against the pins. It signs nothing.
func (op *Operator) ReviewPlan(ctx context.Context, id string) (*Plan, error) {
	return publicPlan(op.engine.ReviewPlan(ctx, id))
}

// ReadPlan is [Operator.ReviewPlan] for the content of a file.
func (op *Operator) ReadPlan(ctx context.Context, content []byte) (*Plan, error) {
	return publicPlan(op.engine.ReadPlan(ctx, content))
}

// ApprovePlan signs a plan and records that in the caller's journal, unless it is there already. It signs no step,
// and tells no node of it. If the plan was made because a change of shares or devices has made an earlier one
// impossible, that one is cancelled.
func (op *Operator) ApprovePlan(ctx context.Context, p *Plan) error {
	inner := p.internal()
	defer p.update(inner)
	return op.engine.ApprovePlan(ctx, inner)
}

// PlanOptions are the caller's own settings for following a plan. They are not part of the plan.
type PlanOptions struct {
	// Progress, if set, is called when the number of finished steps changes, or what the caller waits for.
	Progress func(done int, detail string)
	// Folder gets backups and escrow files. Without it the author uses the current folder, and others store nothing.
	Folder string
	// EscrowKeys, if set, returns the caller's age keys, with which their own escrow file is checked.
	EscrowKeys func(context.Context) ([]*age.X25519Identity, error)
	// SendShare, in a rebuild, opens the escrow file of [Setup].DKEK with EscrowKeys, and sends its share, encrypted,
	// to the node at which the plan has it entered. If that is not possible, it only warns.
	SendShare bool
}

// FollowPlan follows a plan that the caller has approved to its end, and keeps p up to date. For the author it carries
// the steps out. For everybody it signs each ceremony that the plan permits, and returns [ErrPlanDiffers] at any other
// that claims to be a step. It can be interrupted at any time, and called again. It may ask [TopicRepeatStep].
// Other methods that a callback calls meanwhile are not part of the plan, and sign as they always do.
func (op *Operator) FollowPlan(ctx context.Context, p *Plan, options PlanOptions) error {
	inner := p.internal()
	defer p.update(inner)
	progress := options.Progress
	options.Progress = func(done int, detail string) {
		p.State, p.Done, p.Reports = inner.State, inner.Done, inner.Reports
		p.Mine, p.Approved, p.Refusal = inner.Mine, inner.Approved, inner.Refusal
		if progress != nil {
			progress(done, detail)
		}
	}
	return op.engine.FollowPlan(ctx, inner, engine.Options(options))
}

// CancelPlan ends a plan for the caller, denies its ceremonies that still wait for approvals, and tells the others,
// whose programs stop if the caller is an operator. Finished steps stay in force, and approved ceremonies go on.
func (op *Operator) CancelPlan(ctx context.Context, p *Plan, reason string) error {
	inner := p.internal()
	defer p.update(inner)
	return op.engine.CancelPlan(ctx, inner, reason)
}
