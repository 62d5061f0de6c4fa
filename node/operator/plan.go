package operator

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
)

var (
	// ErrPlanDiffers means that a ceremony was not signed, because it is not what the plan permits at this point.
	ErrPlanDiffers = errors.New("the ceremony differs from the plan, and was not signed")
	// ErrPlanCancelled means that the caller or an operator has cancelled the plan.
	ErrPlanCancelled = errors.New("the plan was cancelled")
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

	overtaken error // what has changed in the cluster so that the plan cannot go on
	earlier   *Plan // the author's last plan with the same intention, if this one is a draft

	id      string
	content []byte
	doc     *plandoc.Document
	steps   []*planned
	sets    []fsm.OperatorSet  // at the start and after each change, without the cluster's ID
	drafted bool               // this program has made the plan
	effects []Line             // on the protections
	after   *safety.Projection // from which those follow; nil if they are not known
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

// planDraft is what a command knows about its new plan.
type planDraft struct {
	intention, reason string
	lifetime          time.Duration    // 0 is a day
	members           []plandoc.Member // the other pinned members are added
	steps             []step
	earlier           *Plan // the caller's last plan with the same intention, or nil
}

// newPlan returns a plan with the caller as its author. It signs and stores nothing. If the cluster file has no ID
// yet, the plan is one that creates the cluster.
func (op *Operator) newPlan(ctx context.Context, draft planDraft) (*Plan, error) {
	own, err := op.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	file, now := op.trust.File, time.Now().UTC()
	doc := plandoc.Document{
		Format: plandoc.Format, Intention: draft.intention, Reason: draft.reason, Author: own, Nonce: rand.Text(),
		Created: now, Deadline: now.Add(cmp.Or(draft.lifetime, 24*time.Hour)), Cluster: file.Cluster.ID,
		Incarnation: max(file.Cluster.Incarnation, 1), Operators: *file.Operators, Members: slices.Clone(draft.members),
	}
	if doc.Cluster != "" {
		sharing, err := op.client.DKEKStatus(op.traced(ctx))
		if err != nil {
			return nil, err
		}
		doc.Epoch, doc.KCV = sharing.Epoch, sharing.KCV
	}
	for _, m := range clusterfile.Without(op.trust.Members(), endpointsOf(draft.members)) {
		doc.Members = append(doc.Members, plandoc.Member{Endpoint: m})
	}
	doc.Steps = make([]plandoc.Step, len(draft.steps))
	for i, s := range draft.steps {
		if doc.Steps[i], err = encodeStep(s); err != nil {
			return nil, err
		}
	}
	content, err := json.Marshal(doc)
	if err != nil {
		return nil, err
	}
	p, err := parsePlan(content)
	if err != nil {
		return nil, err
	}
	p.drafted, p.earlier = true, draft.earlier
	if err := op.reviewPlan(p, own, nil); err != nil {
		return p, err
	}
	op.forecast(ctx, p)
	return p, nil
}

// preparePlans updates the pins, and returns the caller's fingerprint. A member may be gone: the plan may remove it.
func (op *Operator) preparePlans(ctx context.Context) (own string, err error) {
	if file := op.trust.File; file == nil || file.Operators == nil || file.Cluster.ID != "" {
		if _, err := op.pinnedOperators(ctx); err != nil {
			return "", err
		}
		if err := op.trust.Refresh(ctx); err != nil && !errors.Is(err, ErrMemberGone) {
			return "", err
		}
	}
	_, own, err = op.signer(ctx)
	return own, err
}

func parsePlan(content []byte) (*Plan, error) {
	doc, err := plandoc.Parse(content)
	if err != nil {
		return nil, invalidError{err}
	}
	p := &Plan{id: api.PlanID(content), content: content, doc: doc, sets: []fsm.OperatorSet{plainSet(doc.Operators)}}
	if err := p.sets[0].Validate(); err != nil {
		return nil, invalid("the operators of the plan: %w", err)
	}
	return p, p.readSteps()
}

// plainSet returns an operator set without the cluster's ID, which a plan for a new cluster cannot know.
func plainSet(wire api.OperatorSet) fsm.OperatorSet {
	return trust.MakeSet(dkek.ClusterID{}, max(wire.Number, 1), wire.Approvals, wire.Operators)
}

func endpointsOf(members []plandoc.Member) (all []api.Endpoint) {
	for _, m := range members {
		all = append(all, m.Endpoint)
	}
	return all
}

// member returns the member of the plan that has this ID.
func (p *Plan) member(id string) (plandoc.Member, error) {
	for _, m := range p.doc.Members {
		if m.ID == id {
			return m, nil
		}
	}
	return plandoc.Member{}, fmt.Errorf("node %.40q is not in the plan", id)
}

// Encode returns the plan as a file for [Operator.ReadPlan]. The author must have approved it.
func (p *Plan) Encode() ([]byte, error) { return json.MarshalIndent(p.posted(), "", "  ") }

func (p *Plan) posted() api.PostedPlan {
	posted := api.PostedPlan{ID: p.id, Document: p.content}
	for _, report := range p.Reports {
		posted.Reports = append(posted.Reports, undated(report))
	}
	return posted
}

// ReadPlan is [Operator.ReviewPlan] for the content of a file.
func (op *Operator) ReadPlan(ctx context.Context, content []byte) (*Plan, error) {
	var posted api.PostedPlan
	if len(content) > 2*api.MaxPlan {
		return nil, invalid("this is not a plan: it has more than %d bytes", 2*api.MaxPlan)
	} else if err := textfile.JSON(content, &posted, true); err != nil {
		return nil, invalid("this is not a plan: %w", err)
	}
	own, err := op.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	p, err := op.reviewPosted(posted, own)
	if err == nil {
		op.refuseOvertaken(ctx, p)
		op.forecast(ctx, p)
	}
	return p, err
}

func (op *Operator) reviewPosted(posted api.PostedPlan, own string) (*Plan, error) {
	if api.PlanID(posted.Document) != posted.ID {
		return nil, invalid("the plan was changed: its content does not match its ID")
	}
	p, err := parsePlan(posted.Document)
	if err != nil {
		return nil, err
	}
	return p, op.reviewPlan(p, own, posted.Reports)
}

// ApprovePlan signs a plan and records that in the caller's journal, unless it is there already. It signs no step,
// and tells no node of it. If the plan was made because a change of shares or devices has overtaken an earlier one,
// that one is cancelled.
func (op *Operator) ApprovePlan(ctx context.Context, p *Plan) error {
	own, err := op.preparePlans(ctx)
	if err != nil {
		return err
	}
	if err := op.reviewPlan(p, own, p.Reports); err != nil || p.Refusal != nil || p.Approved {
		return cmp.Or(err, p.Refusal)
	}
	op.cancelOvertaken(ctx, p)
	return op.recordDecision(ctx, p, recordApproval, api.PlanProgress{State: api.PlanStopped})
}

// recordDecision signs the caller's approval or cancellation, and writes it to the journal with the plan.
func (op *Operator) recordDecision(ctx context.Context, p *Plan, record string, decision api.PlanProgress) error {
	signed, err := op.signStatement(ctx, domainOf(decision), []byte(p.id))
	if err != nil {
		return err
	}
	decision.Signature = signed.Signature
	own := signed.Operator.String()
	j := op.journalOf(own, p.id)
	if err := writeRecord(j, recordPlan, p.posted()); err != nil {
		return err
	}
	if err := writeRecord(j, record, undated(api.PlanReport{Fingerprint: own, PlanProgress: decision})); err != nil {
		return err
	}
	return op.reviewPlan(p, own, p.Reports)
}

func domainOf(report api.PlanProgress) fsm.Domain {
	if report.State == api.PlanCancelled {
		return plandoc.DomainCancel
	}
	return plandoc.DomainApproval
}
