package operator

import (
	"cmp"
	"context"
	"encoding/json"
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// DraftPlan returns a plan of any steps, whose terms may be in any form of JSON.
func (op *Operator) DraftPlan(ctx context.Context, members []plandoc.Member, steps ...plandoc.Step) (*Plan, error) {
	draft := planDraft{intention: "test", reason: "a test", members: members}
	for _, encoded := range steps {
		s := reflect.New(reflect.TypeOf(stepKinds[encoded.Kind]).Elem()).Interface().(step)
		if err := json.Unmarshal(encoded.Terms, s); err != nil {
			return nil, err
		}
		draft.steps = append(draft.steps, s)
	}
	return op.newPlan(ctx, draft)
}

// TermsOfStep returns the terms for the ceremony of a step, counted from 1.
func (p *Plan) TermsOfStep(n int) api.CeremonyTerms { return p.steps[n-1].ceremonyTerms() }

// Admit gives the gate a ceremony, as a node that lies could.
func (op *Operator) Admit(ctx context.Context, p *Plan, c api.Ceremony) error {
	r, err := op.startPlan(ctx, p, PlanOptions{})
	if err != nil {
		return err
	}
	return r.admit(ctx, c)
}

// CheckAgainstPlan runs those checks of the gate that ask no node.
func (op *Operator) CheckAgainstPlan(p *Plan, reason string, o *fsm.Open) error {
	at := p.stepNamedBy(reason)
	if err := at.checkTerms(o, 0); err != nil {
		return err
	}
	return cmp.Or(at.checkNodes(o), at.checkSource(o), at.step.(ceremonyStep).permits(&planRun{op: op, plan: p}, at, o))
}

// CheckAhead checks some ceremonies together, and returns the gate of that run.
func (op *Operator) CheckAhead(ctx context.Context, p *Plan, all []api.Ceremony) (func(api.Ceremony) error, error) {
	r, err := op.startPlan(ctx, p, PlanOptions{})
	if err != nil {
		return nil, err
	}
	r.checkAhead(ctx, all)
	return func(c api.Ceremony) error { return r.admit(ctx, c) }, nil
}
