package operator

import (
	"cmp"

	"github.com/keycustodian/keycustodian/fsm"
)

// CheckAgainstStep returns the kind of the step that an Open names, and how it differs from the terms of that step.
// Unlike the whole gate it asks no member, so it shows what holds if all members lie.
func (op *Operator) CheckAgainstStep(p *Plan, o *fsm.Open) (kind string, _ error) {
	at := p.stepNamedBy(o.Reason)
	if at == nil {
		return "", nil
	}
	return p.doc.Steps[at.index].Kind, cmp.Or(at.checkTerms(o, op.config.ClockSkew), at.checkNodes(o),
		at.checkSource(o), at.step.(ceremonyStep).permits(&planRun{op: op, plan: p}, at, o))
}
