package keys

import (
	"bytes"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// RuleTerms returns the function that writes into an Open which rule a key is to have. approvers are
// names of operators; none are all. With 0 approvals the rule is removed.
func (k *Keys) RuleTerms(ctx context.Context, name string, approvals int, approvers []string) (func(context.Context, *fsm.View, *fsm.Open) error, error) {
	if err := k.Ready(); err != nil {
		return nil, err
	}
	if err := k.Log.mayGetRule(name); err != nil && approvals > 0 {
		return nil, err
	}
	if err := k.node.AwaitVersion(ctx, fsm.KindKeyUsed, "rules of keys"); err != nil {
		return nil, err
	}
	if err := k.awaitRule(ctx, name); err != nil {
		return nil, err
	}
	if err := k.rules.Complete(ctx, k.node.View(), name); err != nil { // also a rule that demands nothing: the new one follows it
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.Open) error {
		cluster, _ := view.Cluster()
		rule := fsm.KeyRule{Approvals: approvals}
		for _, approver := range approvers {
			i := slices.IndexFunc(cluster.Operators.Operators, func(o fsm.Operator) bool { return o.Name == approver })
			if i < 0 {
				return local.NotFound("no operator is called %s: approvers are operators", local.Quoted(approver))
			}
			rule.Approvers = append(rule.Approvers, cluster.Operators.Operators[i])
		}
		if len(approvers) == 0 && approvals != 0 {
			rule.Approvers = slices.Clone(cluster.Operators.Operators)
		}
		slices.SortFunc(rule.Approvers, func(a, b fsm.Operator) int {
			x, y := a.Fingerprint(), b.Fingerprint()
			return bytes.Compare(x[:], y[:])
		})
		o.Change, o.Rule = &fsm.RuleChange{Name: name, Rule: rule}, view.Rule(name).Ref()
		return nil
	}, nil
}

// UsesRequest asks for the approval of several uses of a key.
type UsesRequest struct {
	Ceremony fsm.CeremonyID // that a new ceremony gets
	Key      string         // NAME or NAME@VERSION
	Verb     fsm.Verbs
	Count    int
	Asking   Asking
}

// RequestUses returns the ceremony that permits a caller several uses: an open one of the state that asks
// for the same, or else a new one. open opens that one, and returns its terms.
func (k *Keys) RequestUses(ctx context.Context, view *fsm.View, caller local.Caller, q UsesRequest,
	open func(fill func(context.Context, *fsm.View, *fsm.Open) error) (*fsm.Open, error)) (fsm.CeremonyID, error) {
	fill, err := k.usesTerms(caller, q.Key, q.Verb, q.Count)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	var asked fsm.Open
	if _, repeated := view.Ceremony(q.Ceremony); !repeated && fill(ctx, view, &asked) == nil {
		id, found, err := k.openFor(view, asked.Use, q.Asking)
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

// usesTerms returns the function that writes into an Open that a caller may use a key with count
// inputs of its own choice.
func (k *Keys) usesTerms(caller local.Caller, ref string, verb fsm.Verbs, count int) (func(context.Context, *fsm.View, *fsm.Open) error, error) {
	if err := k.Ready(); err != nil {
		return nil, err
	}
	action, ok := actions[verb]
	if !ok || count < 1 || count > fsm.MaxUses {
		return nil, local.BadRequest("approvals are for 1 to %d uses of one kind: sign, decrypt, derive or mac", fsm.MaxUses)
	}
	name, number, err := SplitVersion(ref)
	if err != nil {
		return nil, err
	}
	return func(_ context.Context, view *fsm.View, o *fsm.Open) error {
		key, version, err := k.lookUp(view, caller, &Use{Key: name, Verb: verb}, number)
		if err != nil {
			return err
		}
		if k.rules.Guards(view, name) {
			return approval.NotBack(name)
		}
		if !view.Rule(name).Demands() {
			return &fsm.Error{Code: fsm.WrongState, Message: "key " + name + " needs no approvals"}
		}
		o.Use, o.Rule = k.useOf(caller, key, version, action), view.Rule(name).Ref()
		o.Use.Count = count
		return nil
	}, nil
}
