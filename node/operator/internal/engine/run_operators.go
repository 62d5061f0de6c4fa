package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// operatorRunner adds and removes operators.
type operatorRunner struct{ *plan.OperatorChange }

// done reports whether the member lists every added operator, and no removed one.
func (c *operatorRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	set, err := v.Client.OperatorList(ctx)
	if err != nil {
		return false, err
	}
	isListed := func(fingerprint string) bool {
		return slices.ContainsFunc(set.Operators, func(o api.OperatorKey) bool { return o.Fingerprint == fingerprint })
	}
	isMissing := func(o plan.AddedOperator) bool { return !isListed(fsm.FingerprintOf(o.Public).String()) }
	return !slices.ContainsFunc(c.Add, isMissing) && !slices.ContainsFunc(c.Remove, isListed), nil
}

func (c *operatorRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	q := api.GovernRequest{
		Number: step.Operators.Number, Remove: c.Remove, Approvals: c.Approvals, Stolen: c.Stolen,
		CeremonyTerms: r.termsFor(step),
	}
	for _, o := range c.Add {
		q.Add = append(q.Add, api.OperatorKey{Name: o.Name, Public: o.Public})
	}
	return r.verbsFor(step).Govern(ctx, q)
}

// addsSuccessorFirst reports whether step adds an operator, and leaves the removal to a later step. The nodes override
// a leaver's denial only in a ceremony that removes somebody, so the leaver can stop the plan at this step.
func addsSuccessorFirst(step *plan.Step) bool {
	c, ok := step.Terms.(*plan.OperatorChange)
	return ok && len(c.Remove) == 0 && step.Plan.RemovedOperators() != nil
}

// explainOwnRemoval explains err if it shows that the plan has removed the caller, who followed it to approve its
// earlier steps. It returns other errors unchanged.
func (r *Run) explainOwnRemoval(err error) error {
	isRefused := errors.Is(err, &api.Error{Code: api.CodeForbidden})
	if !isRefused || !slices.Contains(r.plan.RemovedOperators(), r.ownFingerprint) {
		return err
	}
	return hints.Wrap("there is nothing more for you to approve; the remaining operators finish the plan",
		fmt.Errorf("you are no longer an operator: %w", err))
}
