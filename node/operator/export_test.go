package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// CheckTermsOfStep runs those checks of the gate that compare a ceremony request with the terms of its step.
func (p *Plan) CheckTermsOfStep(o *fsm.CeremonyRequest) error {
	step := p.inner.StepForRequest(o)
	if err := gate.CheckCommonFields(step, o, 0); err != nil {
		return err
	}
	return gate.CheckStepTerms(step, o)
}

// ShownOfOpen returns the review of a ceremony request that need not be well formed.
func (op *Operator) ShownOfOpen(ctx context.Context, o *fsm.CeremonyRequest, to *fsm.RecipientStatement) string {
	x, err := review.ExplainCeremony(ctx, op.session, api.Ceremony{}, o, []*fsm.RecipientStatement{to})
	return fmt.Sprint(x.Lines, err)
}

// LinesOfOpen returns the lines of the review of a ceremony request that need not be well formed.
func (op *Operator) LinesOfOpen(ctx context.Context, o *fsm.CeremonyRequest) ([]Line, error) {
	x, err := review.ExplainCeremony(ctx, op.session, api.Ceremony{}, o, []*fsm.RecipientStatement{{}})
	return publicLines(x.Lines), err
}

// EmptySteps returns a pointer to a step of each kind.
func EmptySteps() map[string]reflect.Value {
	steps := map[string]reflect.Value{}
	for kind, terms := range plan.EmptyTerms() {
		steps[kind] = reflect.ValueOf(terms)
	}
	return steps
}

// ShownOfStep returns the review of a step, or its refusal, in a plan with the members x, xx, y and yx.
func ShownOfStep(s reflect.Value) string {
	step := &plan.Step{Terms: s.Interface().(plan.Terms), Plan: &plan.Plan{Doc: &plandoc.Document{}}}
	step.Plan.Steps, step.Operators.Approvals = []*plan.Step{step}, 2
	for _, id := range []string{"x", "xx", "y", "yx"} {
		step.Plan.Doc.Members = append(step.Plan.Doc.Members, plandoc.Member{Endpoint: api.Endpoint{ID: id, Name: id}})
	}
	f, err := step.Describe(step)
	return fmt.Sprint(f.Text, f.Details, f.SeesDKEK, f.Irreversible, f.Pauses, f.Warnings, err)
}

func OpenKeyImport(op *Operator, ctx context.Context, q api.PrivateImportRequest) (api.Ceremony, error) {
	return op.verbs.OpenKeyImport(ctx, q)
}

// ReviewAnswer lets a test choose the node's answer to [Operator.Review].
var ReviewAnswer = (*Operator).reviewResponse

// DraftPlan returns a plan of any steps, whose terms may be in any form of JSON.
func (op *Operator) DraftPlan(ctx context.Context, members []plandoc.Member, steps ...plandoc.Step) (*Plan, error) {
	draft := engine.Draft{Intention: "test", Reason: "a test", Members: members}
	for _, encoded := range steps {
		s := plan.EmptyTerms()[encoded.Kind]
		if err := json.Unmarshal(encoded.Terms, s); err != nil {
			return nil, err
		}
		draft.Steps = append(draft.Steps, s)
	}
	return publicPlan(op.engine.NewPlan(ctx, draft))
}

// TermsOfStep returns the terms for the ceremony of a step, counted from 1.
func (p *Plan) TermsOfStep(n int) api.CeremonyTerms { return p.inner.Steps[n-1].CeremonyTerms() }

// Admit gives the gate a ceremony, as a node that lies could.
func (op *Operator) Admit(ctx context.Context, p *Plan, c api.Ceremony) error {
	r, err := op.engine.StartPlan(ctx, p.inner, engine.Options{})
	if err != nil {
		return err
	}
	return r.Gate.Authorise(ctx, c, nil)
}

// CheckAgainstPlan runs those checks of the gate that ask no node.
func (op *Operator) CheckAgainstPlan(p *Plan, reason string, o *fsm.CeremonyRequest) error {
	step := p.inner.StepForListed(api.Ceremony{Reason: reason})
	if err := gate.CheckCommonFields(step, o, 0); err != nil {
		return err
	}
	return cmp.Or(gate.CheckParticipants(step, o), gate.CheckSourceSharing(step, o), gate.CheckStepTerms(step, o))
}

// CheckAhead checks some ceremonies together, and returns the gate of that run.
func (op *Operator) CheckAhead(ctx context.Context, p *Plan, all []api.Ceremony) (func(api.Ceremony) error, error) {
	r, err := op.engine.StartPlan(ctx, p.inner, engine.Options{})
	if err != nil {
		return nil, err
	}
	r.Gate.Precheck(ctx, all)
	return func(c api.Ceremony) error { return r.Gate.Authorise(ctx, c, nil) }, nil
}

// CheckAgainstStep returns the kind of the step that a ceremony request names, and how it differs from the terms of that step.
// Unlike the whole gate it asks no member, so it shows what holds if all members lie.
func (op *Operator) CheckAgainstStep(p *Plan, o *fsm.CeremonyRequest) (kind string, _ error) {
	step := p.inner.StepForRequest(o)
	if step == nil {
		return "", nil
	}
	return p.inner.Doc.Steps[step.Index].Kind, cmp.Or(gate.CheckCommonFields(step, o, op.session.ClockSkew), gate.CheckParticipants(step, o),
		gate.CheckSourceSharing(step, o), gate.CheckStepTerms(step, o))
}

var TermsOf = Change.internal

// SourceOfStep returns the files that a step reads, counted from 1.
func (p *Plan) SourceOfStep(n int) *plan.Source { return plan.StepSource(p.inner.Steps[n-1]) }

// AdmitShare reports whether the gate releases a share to the first node of step n for c, which a malicious node could
// have shown.
func (op *Operator) AdmitShare(ctx context.Context, p *Plan, n int, c api.Ceremony) error {
	r, err := op.engine.StartPlan(ctx, p.inner, engine.Options{})
	if err == nil {
		_, err = r.Gate.RecipientKey(ctx, c, p.inner.Steps[n-1], p.SourceOfStep(n).At[0].Node)
	}
	return err
}
