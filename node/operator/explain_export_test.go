package operator

import (
	"context"
	"fmt"
	"reflect"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

// ShownOfOpen returns the review of an Open that need not be well formed.
func (op *Operator) ShownOfOpen(ctx context.Context, o *fsm.Open, to *fsm.RecipientStatement) string {
	kind, x := kinds[o.Kind], &explainer{op: op, open: o, recipients: []*fsm.RecipientStatement{to}}
	if kind.requester != nil {
		x.requester = op.trust.CallerOf(ctx, kind.requester(o).String())
	}
	x.explain(ctx, kind, api.Ceremony{})
	return fmt.Sprint(x.lines)
}

// EmptySteps returns a pointer to a step of each kind.
func EmptySteps() map[string]reflect.Value {
	steps := map[string]reflect.Value{}
	for kind, row := range stepKinds {
		steps[kind] = reflect.New(reflect.TypeOf(row).Elem())
	}
	return steps
}

// ShownOfStep returns the review of a step, or its refusal, in a plan with the members x, xx, y and yx.
func ShownOfStep(s reflect.Value) string {
	at := &planned{step: s.Interface().(step), plan: &Plan{doc: &plandoc.Document{}}}
	at.plan.steps, at.operators.Approvals = []*planned{at}, 2
	for _, id := range []string{"x", "xx", "y", "yx"} {
		at.plan.doc.Members = append(at.plan.doc.Members, plandoc.Member{Endpoint: api.Endpoint{ID: id, Name: id}})
	}
	f, err := at.describe(at)
	return fmt.Sprint(f.text, f.details, f.seesDKEK, f.final, f.pauses, f.warnings, err)
}
