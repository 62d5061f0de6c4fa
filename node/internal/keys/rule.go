package keys

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An approval rule specifies who must approve the operations with a key. This file prepares two kinds
// of ceremony: one that changes a key's rule, and one that approves a number of operations in advance.
//
// Package ceremony opens the ceremonies. This file supplies their terms, that is, the fields of the ceremony
// request that are specific to the kind. It does so through a function that fills in the request.
//
// Restoring a backup can drop a rule from the replicated state. Nodes therefore pin rules on their own
// disks, and propose the dropped ones again, which is called restoring the rule. If a dropped rule
// requires approvals, the node prepares neither kind of ceremony for its key until it has been restored.

// A fillTermsFunc writes the terms of a ceremony into its request, based on the given view.
type fillTermsFunc = func(context.Context, *fsm.View, *fsm.CeremonyRequest) error

// A RuleRequest describes the approval rule that a key is to have.
type RuleRequest struct {
	Key       string // name of the key
	Approvals int    // number of approvals required; 0 removes the requirement

	// Approvers names the operators, and the clients with the approver role, who may approve. An empty
	// list selects all current operators, unless Approvals is 0.
	Approvers []string

	// ExcludesRequester prevents the requester's own approval from counting.
	ExcludesRequester bool
}

// RuleTerms returns a function that completes the ceremony request for changing a key's rule. That
// function records the new rule, and a reference to the rule that it replaces.
func (k *Keys) RuleTerms(ctx context.Context, change RuleRequest) (fillTermsFunc, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	// A host program may encrypt its log with a key, while this node records approvals in that same log.
	// If that key required approvals, the program could not read its log to start again.
	if err := k.HostLogKeys.checkRuleAllowed(change.Key); err != nil && change.Approvals > 0 {
		return nil, err
	}

	if err := k.awaitRuleRestored(ctx, change.Key); err != nil {
		return nil, err
	}
	// The rules of a key form a chain, in which each refers to the one that it replaces. The new rule must
	// therefore follow the pinned rule, even if that requires no approvals. awaitRuleRestored succeeds
	// while such a rule is still missing, so insist on it here.
	if err := k.rules.RestoreIfMissing(ctx, k.node.View(), change.Key); err != nil {
		return nil, err
	}

	return func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		rule, err := change.resolveRule(view)
		request.Change = &fsm.RuleChange{Name: change.Key, Rule: rule}
		request.Rule = view.Rule(change.Key).Ref() // the rule that is replaced
		if err != nil {
			return err
		}
		return checkPolicyBacksRule(view, change.Key, rule)
	}, nil
}

// checkPolicyBacksRule refuses a rule that requires more approvals than the cluster's policy. That many operators can
// export the DKEK, and use the key elsewhere, so the rule would promise more than it provides.
//
// A key that has such a rule already can still change its approvers, and a rebuild can restore the rule of a backup.
func checkPolicyBacksRule(view *fsm.View, name string, rule fsm.KeyRule) error {
	cluster, _ := view.Cluster()
	set := cluster.Operators
	current := view.Rule(name)
	isNoStricter := current != nil && rule.Approvals <= current.Rule.Approvals
	if rule.Approvals <= set.Approvals || isNoStricter || view.Rebuilding() {
		return nil
	}
	if rule.Approvals > len(rule.Named()) {
		return nil // the state machine refuses a rule with too few approvers, and reports that
	}
	err := &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf(
		"key %s cannot require %d approvals, because the policy lets %s export the DKEK and so bypass the rule",
		name, rule.Approvals, words.Count(set.Approvals, "operator"))}
	if missing := rule.Approvals - len(set.Operators); missing > 0 {
		return cause.RuleNeedsOperators.Wrap(err, set.Approvals, words.Count(missing, "more operator"), rule.Approvals)
	}
	return cause.RuleTooStrict.Wrap(err, set.Approvals, rule.Approvals)
}

// resolveRule returns the requested rule, with the approvers' names resolved to their public keys in
// view. If an operator and a client have the same name, the name denotes the operator.
func (r RuleRequest) resolveRule(view *fsm.View) (fsm.KeyRule, error) {
	cluster, _ := view.Cluster()
	operators := cluster.Operators.Operators
	clients := slices.Collect(view.Clients())

	// A KeyRule lists operators in Approvers and clients in Clients. Both lists use the type fsm.Operator,
	// which here is just a name and a public key.
	rule := fsm.KeyRule{Approvals: r.Approvals, ExcludesAsker: r.ExcludesRequester}
	for _, name := range r.Approvers {
		if i := slices.IndexFunc(operators, func(o fsm.Operator) bool { return o.Name == name }); i >= 0 {
			rule.Approvers = append(rule.Approvers, operators[i])
			continue
		}
		i := slices.IndexFunc(clients, func(c *fsm.Client) bool { return c.Name == name && c.Role == fsm.RoleApprover })
		if i < 0 {
			return rule, local.NotFound("%s is neither an operator nor a client with the role approver",
				local.QuoteInput(name))
		}
		rule.Clients = append(rule.Clients, fsm.Operator{Name: name, Public: clients[i].Public})
	}
	if len(r.Approvers) == 0 && r.Approvals != 0 {
		rule.Approvers = slices.Clone(operators)
	}

	// The state machine requires both lists to be sorted by fingerprint.
	for _, list := range [][]fsm.Operator{rule.Approvers, rule.Clients} {
		slices.SortFunc(list, func(a, b fsm.Operator) int {
			x, y := a.Fingerprint(), b.Fingerprint()
			return bytes.Compare(x[:], y[:])
		})
	}
	return rule, nil
}

// An OperationsRequest asks for the advance approval of a number of operations with one key version.
// The approvers do not see the inputs, which the requester chooses later.
type OperationsRequest struct {
	Ceremony fsm.CeremonyID // the ID for the ceremony, if a new one is opened
	Key      string         // NAME@VERSION, or NAME for the newest version
	Verb     fsm.Verbs      // one of Sign, Decrypt, Derive and MAC
	Count    int            // the number of operations
	Options  ApprovalOptions
}

// RequestOperationApproval returns the ID of a ceremony in which the requested operations can be
// approved for caller. It does not wait for the approvals.
//
// Normally it calls open, which must open a ceremony with the ID request.Ceremony, use fill to complete
// the ceremony request, and return that request. If a ceremony with the ID exists already, as on a retry,
// open must return the existing ceremony's request instead.
//
// The same operations may also have an open ceremony under another ID. In that case open is not called.
// That ceremony's ID is returned, or an error if it cannot be reused (see [Keys.findRepeatedCeremony]).
func (k *Keys) RequestOperationApproval(
	ctx context.Context, view *fsm.View, caller local.Caller, request OperationsRequest,
	open func(fill fillTermsFunc) (*fsm.CeremonyRequest, error),
) (fsm.CeremonyID, error) {
	fill, err := k.operationsTerms(caller, request.Key, request.Verb, request.Count)
	if err != nil {
		return fsm.CeremonyID{}, err
	}

	// Unless the ID belongs to an existing ceremony, look for the same request under a different ID.
	if _, isRetry := view.Ceremony(request.Ceremony); !isRetry {
		// The draft serves only for the comparison. An error of fill is left to open, which calls it again.
		var draft fsm.CeremonyRequest
		if err := fill(ctx, view, &draft); err == nil {
			id, found, err := k.findRepeatedCeremony(view, draft.Use, request.Options)
			if err != nil {
				return fsm.CeremonyID{}, err
			}
			if found {
				// Do not report success until the audit record of the existing ceremony has been delivered.
				auditErr := k.node.AwaitAudit(ctx)
				return id, auditErr
			}
		}
	}

	opened, err := open(fill)
	if err != nil {
		return fsm.CeremonyID{}, err
	}
	// The caller chose the ID, and must not get to read somebody else's ceremony by reusing its ID.
	// Use describes the operations to approve, and By is their requester.
	if opened.Use == nil || opened.Use.By != caller.Fingerprint {
		return fsm.CeremonyID{}, &fsm.Error{
			Code:    fsm.Exists,
			Message: "another ceremony already uses this request ID: retry with a new ID",
		}
	}
	return opened.Ceremony, nil
}

// operationsTerms returns a function that completes the ceremony request for count operations by
// caller, with inputs of the caller's choice. ref is NAME or NAME@VERSION. Among other things, the
// returned function checks that the caller has permission, and that the key requires approvals.
func (k *Keys) operationsTerms(caller local.Caller, ref string, verb fsm.Verbs, count int) (fillTermsFunc, error) {
	if err := k.CheckReady(); err != nil {
		return nil, err
	}
	action, ok := ruleActionByVerb[verb]
	if !ok || count < 1 || count > fsm.MaxKeyUsesPerApproval {
		return nil, local.BadRequest(
			"an approval must cover 1 to %d operations of one kind: sign, decrypt, derive or mac",
			fsm.MaxKeyUsesPerApproval)
	}
	name, number, err := SplitVersion(ref)
	if err != nil {
		return nil, err
	}

	return func(_ context.Context, view *fsm.View, request *fsm.CeremonyRequest) error {
		key, version, err := k.findAuthorisedVersion(view, caller, &Operation{Key: name, Verb: verb}, number)
		if err != nil {
			return err
		}
		if k.rules.IsRuleMissing(view, name) {
			return approval.RuleNotRestoredError(name)
		}
		if !view.Rule(name).RequiresApproval() {
			return &fsm.Error{Code: fsm.WrongState, Message: "key " + name + " needs no approvals: use it directly"}
		}
		request.Use = k.newKeyUse(caller, key, version, action)
		request.Use.Count = count
		request.Rule = view.Rule(name).Ref() // the rule under which the operations are approved
		return nil
	}, nil
}
