package draft

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// draftRules returns the steps that rewrite the rules which name a leaver or a removed client, if the request requires
// that. Except after a theft, it returns an error if a rule would be left with too few approvers. The nodes would
// refuse such a removal too, but only after the plan's earlier steps.
func (r *remover) draftRules(ctx context.Context) (steps []plan.Terms, _ error) {
	list, err := describe.FetchAllRules(r.WithTrace(ctx), r.Client.KeyRuleList)
	if err != nil {
		return nil, err
	}
	_, author, err := r.Signer(ctx)
	if err != nil {
		return nil, err
	}
	for _, listed := range list.Rules {
		before := describe.RuleFromWire(listed)
		isFormer := func(o fsm.Operator) bool { return slices.Contains(listed.Former, o.Name) }
		active := slices.DeleteFunc(before.Named(), isFormer)
		remaining := slices.DeleteFunc(slices.Clone(active), r.losesAccess)

		// signers are the approvers whose approval of the new rule would count.
		signers := slices.Clone(active)
		if r.removesBeforeRules() {
			signers = slices.Clone(remaining)
		}
		signers = slices.DeleteFunc(signers, func(o fsm.Operator) bool {
			return before.ExcludesAsker && o.Fingerprint().String() == author
		})
		after := r.rewriteRule(before, remaining)
		isDue := r.Rules && slices.ContainsFunc(before.Named(), r.losesAccess)
		locksKey := before.Spare(active, r.current) >= 0 && before.Spare(remaining, r.next) < 0

		switch {
		case isDue && len(signers) >= before.Approvals && after.Spare(after.Named(), r.next) >= 0:
			listed.Former, listed.Ended, listed.Pinned, listed.NotPinned = nil, nil, nil, nil // reports, not terms
			steps = append(steps, &plan.RuleChange{
				Round: roundRules, Key: listed.Key, Before: listed, After: ruleToWire(after),
			})
		case locksKey && !r.Stolen:
			return nil, session.NewBlocked(session.GuardObstacle, r.lockedRuleHint(),
				fmt.Errorf("key %s requires approval by %s, and would be left with too few approvers",
					listed.Key, before))
		case isDue:
			r.Warnf("this plan leaves the rule of key %s alone, because too few approvers are available: it needs %s",
				listed.Key, before)
		}
	}
	return steps, nil
}

func (r *remover) lockedRuleHint() string {
	remedy := hints.For(cause.ChangeLocksKey)
	if !r.Rules || r.Successor == nil {
		remedy = "pass --rules and name a successor with --with, or " + remedy
	}
	return remedy + ". If the operator's key is stolen or lost, pass --stolen"
}

// losesAccess reports whether an approver is a leaver, or one of the clients to remove.
func (r *remover) losesAccess(approver fsm.Operator) bool {
	fingerprint := approver.Fingerprint().String()
	isApprover := func(c *plan.ClientChange) bool { return c.Fingerprint == fingerprint }
	if _, isOperator := r.current.Find(approver.Fingerprint()); isOperator {
		return slices.Contains(r.change.Remove, fingerprint) // the rule may have another name for this key
	}
	return slices.ContainsFunc(r.clients, isApprover) || r.isLeaver(approver)
}

// rewriteRule returns rule with only the remaining approvers. If rule names a leaver, the successor takes that place.
func (r *remover) rewriteRule(rule fsm.KeyRule, remaining []fsm.Operator) fsm.KeyRule {
	next := fsm.KeyRule{Approvals: rule.Approvals, ExcludesAsker: rule.ExcludesAsker}
	for _, approver := range remaining {
		if operator, ok := r.next.Find(approver.Fingerprint()); ok {
			next.Approvers = append(next.Approvers, operator)
		} else {
			next.Clients = append(next.Clients, approver)
		}
	}
	hasVacancy := slices.ContainsFunc(rule.Approvers, r.losesAccess)
	if hasVacancy && r.Successor != nil && !slices.ContainsFunc(next.Approvers, r.isSuccessor) {
		next.Approvers = append(next.Approvers, fsm.Operator{Name: r.Successor.Name, Public: r.Successor.Public})
	}
	trust.SortOperators(next.Approvers)
	return next
}

func ruleToWire(rule fsm.KeyRule) api.KeyRule {
	result := api.KeyRule{Approvals: rule.Approvals, ExcludesAsker: rule.ExcludesAsker}
	for _, a := range rule.Named() {
		result.Approvers = append(result.Approvers, api.OperatorKey{Name: a.Name, Public: a.Public})
	}
	for _, a := range rule.Clients {
		result.Clients = append(result.Clients, a.Name)
	}
	return result
}
