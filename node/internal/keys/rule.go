package keys

import (
	"bytes"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// RuleRequest says which rule a key is to have.
type RuleRequest struct {
	Key               string
	Approvals         int      // 0 removes the rule
	Approvers         []string // names of operators, and of clients that are approvers; none are all operators
	ExcludesRequester bool
}

// RuleTerms returns the function that writes into an Open which rule a key is to have.
func (k *Keys) RuleTerms(ctx context.Context, q RuleRequest) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	if err := k.HostLogKeys.checkRuleAllowed(q.Key); err != nil && q.Approvals > 0 {
		return nil, err
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyUsed, "rules of keys"); err != nil {
		return nil, err
	}
	if err := k.node.AwaitKeyNameSupport(ctx, q.Key); err != nil {
		return nil, err
	}
	if q.ExcludesRequester {
		if err := k.node.AwaitCommandVersion(ctx, fsm.ApproversSince, "rules that exclude the one who asks"); err != nil {
			return nil, err
		}
	}
	if err := k.awaitRuleRestored(ctx, q.Key); err != nil {
		return nil, err
	}
	if err := k.rules.RestoreIfMissing(ctx, k.node.View(), q.Key); err != nil { // also a rule that demands nothing: the new one follows it
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		rule, err := q.resolveRule(view)
		o.Change, o.Rule = &fsm.RuleChange{Name: q.Key, Rule: rule}, view.Rule(q.Key).Ref()
		return err
	}, nil
}

// resolveRule finds the approvers' keys in a state. A name that an operator and a client share is the operator's.
func (q RuleRequest) resolveRule(view *fsm.View) (fsm.KeyRule, error) {
	cluster, _ := view.Cluster()
	operators, clients := cluster.Operators.Operators, slices.Collect(view.Clients())
	rule := fsm.KeyRule{Approvals: q.Approvals, ExcludesAsker: q.ExcludesRequester}
	for _, name := range q.Approvers {
		if i := slices.IndexFunc(operators, func(o fsm.Operator) bool { return o.Name == name }); i >= 0 {
			rule.Approvers = append(rule.Approvers, operators[i])
		} else if i := slices.IndexFunc(clients, func(c *fsm.Client) bool { return c.Name == name && c.Role == fsm.RoleApprover }); i >= 0 {
			rule.Clients = append(rule.Clients, fsm.Operator{Name: name, Public: clients[i].Public})
		} else {
			return rule, local.NotFound("no operator is called %s, and no client with the role approver", local.QuoteInput(name))
		}
	}
	if len(q.Approvers) == 0 && q.Approvals != 0 {
		rule.Approvers = slices.Clone(operators)
	}
	for _, list := range [][]fsm.Operator{rule.Approvers, rule.Clients} {
		slices.SortFunc(list, func(a, b fsm.Operator) int {
			x, y := a.Fingerprint(), b.Fingerprint()
			return bytes.Compare(x[:], y[:])
		})
	}
	return rule, nil
}

// OperationsRequest asks for the approval of several uses of a key.
type OperationsRequest struct {
	Ceremony fsm.CeremonyID // that a new ceremony gets
	Key      string         // NAME or NAME@VERSION
	Verb     fsm.Verbs
	Count    int
	Options  ApprovalOptions
}

// RequestOperationApproval returns the ceremony that permits a caller several uses: an open one of the state that asks
// for the same, or else a new one. open opens that one, and returns its terms.
func (k *Keys) RequestOperationApproval(ctx context.Context, view *fsm.View, caller local.Caller, q OperationsRequest,
	open func(fill func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) (*fsm.CeremonyRequest, error)) (fsm.CeremonyID, error) {
	fill, err := k.operationsTerms(caller, q.Key, q.Verb, q.Count)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	var asked fsm.CeremonyRequest
	if _, repeated := view.Ceremony(q.Ceremony); !repeated && fill(ctx, view, &asked) == nil {
		id, found, err := k.findRepeatedCeremony(view, asked.Use, q.Options)
		if err != nil {
			return fsm.CeremonyID{}, err
		}
		if found {
			return id, k.node.AwaitAudit(ctx)
		}
	}
	terms, err := open(fill)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	if terms.Use == nil || terms.Use.By != caller.Fingerprint { // a user may not read other ceremonies
		return fsm.CeremonyID{}, &fsm.Error{Code: fsm.Exists, Message: "another ceremony has this request ID"}
	}
	return terms.Ceremony, nil
}

// operationsTerms returns the function that writes into an Open that a caller may use a key with count
// inputs of its own choice.
func (k *Keys) operationsTerms(caller local.Caller, ref string, verb fsm.Verbs, count int) (func(context.Context, *fsm.View, *fsm.CeremonyRequest) error, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	action, ok := ruleActionByVerb[verb]
	if !ok || count < 1 || count > fsm.MaxKeyUsesPerApproval {
		return nil, local.BadRequest("approvals are for 1 to %d uses of one kind: sign, decrypt, derive or mac", fsm.MaxKeyUsesPerApproval)
	}
	name, number, err := SplitVersion(ref)
	if err != nil {
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.CeremonyRequest) error {
		key, version, err := k.findAuthorisedVersion(view, caller, &Operation{Key: name, Verb: verb}, number)
		if err != nil {
			return err
		}
		if k.rules.IsRuleMissing(view, name) {
			return approval.RuleNotRestoredError(name)
		}
		if !view.Rule(name).RequiresApproval() {
			return &fsm.Error{Code: fsm.WrongState, Message: "key " + name + " needs no approvals"}
		}
		o.Use, o.Rule = k.newKeyUse(caller, key, version, action), view.Rule(name).Ref()
		o.Use.Count = count
		return nil
	}, nil
}
