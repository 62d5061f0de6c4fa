package verbs

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// SetKeyRule opens the ceremony that sets or removes the approval rule of a key, and approves it if the caller may.
//
// With params.IfChanged, no ceremony is needed if the key already has the requested rule. SetKeyRule compares the rules
// itself, and skips the review (the checks and warnings of reviewRule) if they are equal. It still sends the request,
// so that a node confirms the comparison.
func (v *Verbs) SetKeyRule(ctx context.Context, params api.KeyRuleRequest) (api.Ceremony, error) {
	// v.open calls this function with the pinned operators. The resulting intent specifies how to request the ceremony
	// (send), and how to verify it before signing (check and confirm), since the node that opens it may be malicious.
	return v.open(ctx, func(set fsm.OperatorSet) (intent, error) {
		setsRule := params.Approvals > 0
		var want fsm.KeyRule // the zero value removes the rule
		if setsRule {
			var err error
			if want, err = v.buildRule(ctx, set, params); err != nil {
				return intent{}, err
			}
		}
		params.Approvers = slices.Clone(params.Approvers)
		for i, text := range params.Approvers {
			params.Approvers[i], _, _ = strings.Cut(text, "=") // a node accepts names without fingerprints
		}
		check := func(request *fsm.CeremonyRequest) error {
			if got := request.Change.Rule; request.Change.Name != params.Key || !wire.SameRule(got, want) {
				return fmt.Errorf("the node proposed an approval rule that you did not request: %.200s for key %.128s",
					got, request.Change.Name)
			}
			return nil
		}
		unchanged := false
		if params.IfChanged {
			current, err := v.CurrentRule(ctx, params.Key)
			if err != nil {
				return intent{}, err
			}
			unchanged = current.Equal(want)
		}
		if setsRule {
			if !unchanged {
				if err := v.reviewRule(set, params.Key, want); err != nil {
					return intent{}, err
				}
			}
			_, err := v.Client.KeyShow(v.WithTrace(ctx), api.KeyQuery{Key: params.Key})
			if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				v.Notef("the approval rule will apply as soon as key %s is created or restored", params.Key)
			}
		} else if unchanged { // there is no rule to remove; check that the key exists, in case its name is mistyped
			if _, err := v.Client.KeyShow(v.WithTrace(ctx), api.KeyQuery{Key: params.Key}); err != nil {
				return intent{}, err
			}
		}
		// confirm runs once a node has opened the ceremony and it has passed check.
		confirm := func(context.Context, *fsm.CeremonyRequest) error {
			if setsRule && unchanged { // the node opened a ceremony anyway, so run the review that was skipped
				return v.reviewRule(set, params.Key, want)
			}
			return nil
		}
		params.IfChanged = unchanged // the node may respond "unchanged" only if the local comparison agrees
		send := bindRequest(v.Client.KeyRuleSet, params)
		return intent{
			kind: fsm.CeremonyKeyRule, terms: params.CeremonyTerms, send: send, check: check, unchanged: unchanged,
			confirm: confirm,
		}, nil
	})
}

// CurrentRule returns the rule of a key as a node reports it, or zero if there is none.
func (v *Verbs) CurrentRule(ctx context.Context, key string) (rule fsm.KeyRule, _ error) {
	list, err := v.Client.KeyRuleList(v.WithTrace(ctx), api.KeyRuleQuery{Key: key})
	for _, r := range list.Rules { // at most one
		rule = describe.RuleFromWire(r)
	}
	return rule, err
}

// buildRule returns the rule that request describes. Each approver is an operator or a client, specified as NAME or
// NAME=FINGERPRINT. If request names no approvers, the rule's approvers are all the operators.
//
// In the result, Approvers holds only the operators, Clients holds the clients, and Named returns both.
func (v *Verbs) buildRule(ctx context.Context, set fsm.OperatorSet, request api.KeyRuleRequest) (fsm.KeyRule, error) {
	rule := fsm.KeyRule{Approvals: request.Approvals, ExcludesAsker: request.ExcludesAsker}
	if len(request.Approvers) == 0 {
		rule.Approvers = slices.Clone(set.Operators)
	}
	for _, text := range request.Approvers {
		name, fingerprint, hasFingerprint := strings.Cut(text, "=")
		named := func(approver fsm.Operator) bool { return approver.Name == name }
		if slices.ContainsFunc(rule.Named(), named) {
			return rule, session.Invalidf("approver %s is specified twice", name)
		}
		var approver fsm.Operator
		if i := slices.IndexFunc(set.Operators, named); i >= 0 {
			approver = set.Operators[i]
			rule.Approvers = append(rule.Approvers, approver)
		} else {
			var err error
			if approver, err = v.findClientApprover(ctx, name); err != nil {
				return rule, err
			}
			rule.Clients = append(rule.Clients, approver)
			if !hasFingerprint {
				v.Notef("the node reports that approver %s has the fingerprint %s; "+
					"to verify this, pass --approvers %[1]s=FINGERPRINT", name, approver.Fingerprint())
			}
		}
		if hasFingerprint && !strings.EqualFold(fingerprint, approver.Fingerprint().String()) {
			return rule, cause.ApproverKeyDiffers.New("approver %s has the fingerprint %s, not %.64q",
				name, approver.Fingerprint(), fingerprint)
		}
	}
	trust.SortOperators(rule.Approvers)
	trust.SortOperators(rule.Clients)
	return rule, nil
}

// findClientApprover returns the client that has the given name and the approver role. The result comes from a node,
// and is not verified.
func (v *Verbs) findClientApprover(ctx context.Context, name string) (fsm.Operator, error) {
	var list api.Clients
	response, err := v.Client.Do(v.WithTrace(ctx), api.ClientList, nil, &list)
	if err != nil {
		return fsm.Operator{}, err
	}
	for _, c := range list.Clients {
		if c.Name == name && c.Role == api.Approver {
			return fsm.Operator{Name: name, Public: c.Public}, nil
		}
	}
	if response.StateAge != 0 { // the node has no quorum, so its list may be stale
		return fsm.Operator{}, hints.Wrap("try again, or bring the other nodes back online", &api.Error{
			Code:    api.CodeNoQuorum,
			Message: fmt.Sprintf("approver %.80q not found, but the node has no quorum and may be out of date", name),
		})
	}
	return fsm.Operator{}, cause.ApproverNotFound.New(
		"%.80q is neither an operator nor a client with the approver role", name)
}

// reviewRule returns an error if rule cannot be satisfied. Otherwise it describes the rule and warns of its risks.
func (v *Verbs) reviewRule(set fsm.OperatorSet, key string, rule fsm.KeyRule) error {
	named := rule.Named()
	// spare is the number of approvers beyond those required. If the requester's own approval does not count
	// (ExcludesAsker) and every operator is an approver, it is one less, because one of them has to make the request.
	spare := rule.Spare(named, set)
	switch {
	case rule.Approvals > len(named):
		return cause.RuleUnsatisfiable.New("the rule requires %d approvals, but has only %s",
			rule.Approvals, words.Count(len(named), "approver"))
	case spare < 0:
		return cause.RuleUnsatisfiable.New("the rule would lock out every operator: "+
			"none could obtain approval from %s, even to change the rule", rule)
	}
	v.Infof("new approval rule for key %s: %s", key, rule)
	v.Infof("%s", describe.SelfApproval(rule.ExcludesAsker))
	if len(rule.Clients) > 0 {
		v.Infof("to enable, delete or export the key, or to change its rule, %d of the operators must approve too",
			set.Approvals)
	}
	if rule.Approvals == len(named) {
		v.Warnf("all approvers must sign: if one of them loses their key, nobody can use %s or change its rule; "+
			"consider adding an approver", key)
		if rule.ExcludesAsker && len(rule.Approvers) > 0 {
			v.Warnf("approvers cannot approve their own requests, so every request must come from a non-approver")
		}
	} else if spare == 0 {
		v.Warnf("if one approver loses their key, no current operator can use %s or change its rule; "+
			"consider adding an approver", key)
	}
	// The rule does not protect the DKEK, for which set.Approvals operators suffice. With the DKEK they could decrypt
	// the wrapped key, and so bypass a rule that requires more approvals.
	if rule.Approvals > set.Approvals {
		v.Warnf("any %d of the operators can bypass this rule by approving an export of the DKEK; %s", set.Approvals,
			hints.For(cause.RuleBypassable, rule.Approvals))
	}
	return nil
}

// SetKeyPolicy opens and approves the ceremony that changes a key's allowed clients or required number of copies.
func (v *Verbs) SetKeyPolicy(ctx context.Context, params api.KeySetRequest) (api.Ceremony, error) {
	return v.open(ctx, func(fsm.OperatorSet) (intent, error) {
		check := func(request *fsm.CeremonyRequest) error { return verify.KeyPolicyChange(request, params) }
		send := func(ctx context.Context) (api.Ceremony, error) {
			c, err := v.Client.KeySet(ctx, params)
			if causes.FromError(err) == api.CauseKeyUnchanged {
				return c, session.ErrUnchanged
			}
			return c, err
		}
		return intent{kind: fsm.CeremonyKeyPolicy, terms: params.CeremonyTerms, send: send, check: check}, nil
	})
}
