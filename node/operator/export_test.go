package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// CheckTermsOfStep runs those checks of the gate that compare an Open with the terms of its step.
func (p *Plan) CheckTermsOfStep(o *fsm.Open) error {
	at := p.inner.stepNamedBy(o.Reason)
	if err := checkTerms(at, o, 0); err != nil {
		return err
	}
	return checkStep(at, o)
}

// ShownOfOpen returns the review of an Open that need not be well formed.
func (op *Operator) ShownOfOpen(ctx context.Context, o *fsm.Open, to *fsm.RecipientStatement) string {
	x, err := explainCeremony(ctx, op.session, api.Ceremony{}, o, []*fsm.RecipientStatement{to})
	return fmt.Sprint(x.Lines, err)
}

// EmptySteps returns a pointer to a step of each kind.
func EmptySteps() map[string]reflect.Value {
	steps := map[string]reflect.Value{}
	for kind, terms := range emptySteps() {
		steps[kind] = reflect.ValueOf(terms)
	}
	return steps
}

// ShownOfStep returns the review of a step, or its refusal, in a plan with the members x, xx, y and yx.
func ShownOfStep(s reflect.Value) string {
	at := &planned{step: s.Interface().(step), plan: &parsedPlan{doc: &plandoc.Document{}}}
	at.plan.steps, at.operators.Approvals = []*planned{at}, 2
	for _, id := range []string{"x", "xx", "y", "yx"} {
		at.plan.doc.Members = append(at.plan.doc.Members, plandoc.Member{Endpoint: api.Endpoint{ID: id, Name: id}})
	}
	f, err := at.describe(at)
	return fmt.Sprint(f.text, f.details, f.seesDKEK, f.final, f.pauses, f.warnings, err)
}

// OpenExportAnswered opens the export of a key at a node that gives this answer.
func (op *Operator) OpenExportAnswered(ctx context.Context, key string, answer api.Ceremony) error {
	_, err := op.verbs.open(ctx, func(fsm.OperatorSet) (intent, error) {
		send := func(context.Context) (api.Ceremony, error) { return answer, nil }
		check := func(o *fsm.Open) error { return checkExport(o, key, o.Export.To.String()) }
		return intent{kind: fsm.CeremonyKeyExport, send: send, check: check}, nil
	})
	return err
}

func OpenKeyImport(op *Operator, ctx context.Context, q api.PrivateImportRequest) (api.Ceremony, error) {
	return op.verbs.openKeyImport(ctx, q)
}

// ReviewAnswer lets a test choose the node's answer to [Operator.Review].
var ReviewAnswer = (*Operator).reviewAnswer

// DraftPlan returns a plan of any steps, whose terms may be in any form of JSON.
func (op *Operator) DraftPlan(ctx context.Context, members []plandoc.Member, steps ...plandoc.Step) (*Plan, error) {
	draft := planDraft{intention: "test", reason: "a test", members: members}
	for _, encoded := range steps {
		s := emptySteps()[encoded.Kind]
		if err := json.Unmarshal(encoded.Terms, s); err != nil {
			return nil, err
		}
		draft.steps = append(draft.steps, s)
	}
	return publish(op.engine.newPlan(ctx, draft))
}

// TermsOfStep returns the terms for the ceremony of a step, counted from 1.
func (p *Plan) TermsOfStep(n int) api.CeremonyTerms { return p.inner.steps[n-1].ceremonyTerms() }

// Admit gives the gate a ceremony, as a node that lies could.
func (op *Operator) Admit(ctx context.Context, p *Plan, c api.Ceremony) error {
	r, err := op.engine.startPlan(ctx, p.inner, runOptions{})
	if err != nil {
		return err
	}
	return r.gate.admit(ctx, c, nil)
}

// CheckAgainstPlan runs those checks of the gate that ask no node.
func (op *Operator) CheckAgainstPlan(p *Plan, reason string, o *fsm.Open) error {
	at := p.inner.stepNamedBy(reason)
	if err := checkTerms(at, o, 0); err != nil {
		return err
	}
	return cmp.Or(checkNodes(at, o), checkSource(at, o), checkStep(at, o))
}

// CheckAhead checks some ceremonies together, and returns the gate of that run.
func (op *Operator) CheckAhead(ctx context.Context, p *Plan, all []api.Ceremony) (func(api.Ceremony) error, error) {
	r, err := op.engine.startPlan(ctx, p.inner, runOptions{})
	if err != nil {
		return nil, err
	}
	r.gate.checkAhead(ctx, all)
	return func(c api.Ceremony) error { return r.gate.admit(ctx, c, nil) }, nil
}

// CheckAgainstStep returns the kind of the step that an Open names, and how it differs from the terms of that step.
// Unlike the whole gate it asks no member, so it shows what holds if all members lie.
func (op *Operator) CheckAgainstStep(p *Plan, o *fsm.Open) (kind string, _ error) {
	at := p.inner.stepNamedBy(o.Reason)
	if at == nil {
		return "", nil
	}
	return p.inner.doc.Steps[at.index].Kind, cmp.Or(checkTerms(at, o, op.session.clockSkew), checkNodes(at, o),
		checkSource(at, o), checkStep(at, o))
}

type ClientStep = clientStep

type KeyStep = keyStep
