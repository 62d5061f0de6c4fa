package plan

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// OperatorChange is the step that adds and removes operators.
type OperatorChange struct {
	Add       []AddedOperator `json:"add,omitempty"`
	Remove    []string        `json:"remove,omitempty"` // fingerprints
	Approvals int             `json:"approvals"`        // how many operators must approve afterwards
	// Policy is the current policy. The step does not change it, but its ceremony proposes a whole policy.
	Policy api.Policy `json:"policy"`
	// Stolen permits leaving an approval rule with too few approvers.
	Stolen bool `json:"stolen,omitempty"`
}

// AddedOperator is an operator that an [OperatorChange] adds.
type AddedOperator struct {
	Name   string `json:"name"`
	Public []byte `json:"public"`
}

func (c *OperatorChange) removes(o fsm.Operator) bool {
	return slices.Contains(c.Remove, o.Fingerprint().String())
}

// OperatorsAfter returns set with the step's changes.
func (c *OperatorChange) OperatorsAfter(set fsm.OperatorSet) fsm.OperatorSet {
	set.Operators = slices.DeleteFunc(slices.Clone(set.Operators), c.removes)
	for _, o := range c.Add {
		set.Operators = append(set.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	trust.SortOperators(set.Operators)
	set.Approvals = c.Approvals
	return set
}

// Describe implements [Terms].
func (c *OperatorChange) Describe(step *Step) (Facts, error) {
	facts := Facts{Ceremony: fsm.CeremonyOperatorChange, RequestFields: []string{"Proposal"}}
	var actions []string
	for _, fingerprint := range c.Remove {
		actions = append(actions, "remove operator "+cmp.Or(step.operatorName(fingerprint), fingerprint))
	}
	for _, o := range c.Add {
		actions = append(actions, "add operator "+o.Name)
		facts.Warnings = append(facts.Warnings,
			fmt.Sprintf("confirm with %s that their operator key is %s", o.Name, fsm.FingerprintOf(o.Public)))
	}
	facts.Text = strings.Join(actions, ", and ")

	next := c.OperatorsAfter(step.Operators)
	approvals := fmt.Sprintf("%d of %d operators must then approve", next.Approvals, len(next.Operators))
	facts.Details = []string{approvals, "the policy stays: " + describe.Policy(c.Policy)}
	facts.Warnings = append(facts.Warnings, "changing the operators cancels all other open ceremonies and plans")
	if c.Approvals != step.Operators.Approvals {
		facts.Warnings = append(facts.Warnings, fmt.Sprintf("the number of required approvals changes from %d to %d",
			step.Operators.Approvals, c.Approvals))
	}
	if c.Approvals > 1 && c.Approvals == len(next.Operators) {
		facts.Warnings = append(facts.Warnings, review.AllMustApproveWarning)
	}
	if c.Stolen {
		facts.Details = append(facts.Details, "the key is stolen or lost, so a rule may be left with too few approvers")
	}
	return facts, c.validate(step, next)
}

// operatorName returns the name of the operator who has this fingerprint before the step, or "".
func (step *Step) operatorName(fingerprint string) string {
	matches := func(o fsm.Operator) bool { return o.Fingerprint().String() == fingerprint }
	return wire.FindFirst(step.Operators.Operators, matches).Name
}

// validate checks the step, whose result is next.
func (c *OperatorChange) validate(step *Step, next fsm.OperatorSet) error {
	if len(c.Add)+len(c.Remove) == 0 {
		return errors.New("malformed plan: the step neither adds nor removes an operator")
	}
	for _, fingerprint := range c.Remove {
		if step.operatorName(fingerprint) == "" {
			return fmt.Errorf("no operator has the fingerprint %.64q", fingerprint)
		}
	}
	if slices.Contains(c.Remove, step.Plan.Doc.Author) {
		return errors.New("a plan cannot remove its own author: another operator must run the command")
	}
	for _, o := range c.Add {
		// The step would only rename that operator, although the review may announce a removal.
		if current, exists := step.Operators.Find(fsm.FingerprintOf(o.Public)); exists {
			return fmt.Errorf("the key to add for %.63q is the same key as that of operator %s", o.Name, current.Name)
		}
	}
	return next.Validate()
}

// project simulates the new operator set. The spare operators are those beyond the number of approvals required.
func (c *OperatorChange) project(p stepProjection) {
	p.SetSpareOperators(len(c.OperatorsAfter(p.step.Operators).Operators) - c.Approvals)
}

// RemovedOperators returns the fingerprints of the operators whom the plan removes.
func (p *Plan) RemovedOperators() (fingerprints []string) {
	for _, step := range p.Steps {
		if c, ok := step.Terms.(*OperatorChange); ok {
			fingerprints = append(fingerprints, c.Remove...)
		}
	}
	return fingerprints
}

// RemovedOperatorNames returns the names of the operators whom the plan removes.
func (p *Plan) RemovedOperatorNames() (names []string) {
	for _, step := range p.Steps {
		if c, ok := step.Terms.(*OperatorChange); ok {
			for _, fingerprint := range c.Remove {
				names = append(names, step.operatorName(fingerprint))
			}
		}
	}
	return names
}
