package describe

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Removing an operator or a client can make a key unusable in two ways: its approval rule may be left with too few
// approvers, or the key may be restricted to specific clients, of which none remains. This file warns of both.

// FetchAllRules returns the approval rules of all keys, calling readPage once for each page.
func FetchAllRules(
	ctx context.Context, readPage func(context.Context, api.KeyRuleQuery) (api.KeyRules, error),
) (api.KeyRules, error) {
	list := api.KeyRules{Rules: []api.KeyRule{}}
	for query := (api.KeyRuleQuery{}); ; {
		page, err := readPage(ctx, query)
		if err != nil {
			return list, err
		}
		list.Rules = append(list.Rules, page.Rules...)
		if page.Next <= query.After { // this is the last page, or the server is repeating a page
			return list, nil
		}
		query.After = page.Next
	}
}

// RuleFromWire converts an approval rule from its API form to that of the state machine. The API lists all approvers
// together, whereas the state machine separates the operators (Approvers) from the clients (Clients).
func RuleFromWire(wire api.KeyRule) fsm.KeyRule {
	rule := fsm.KeyRule{Approvals: wire.Approvals, ExcludesAsker: wire.ExcludesAsker}
	for _, o := range wire.Approvers {
		if approver := (fsm.Operator{Name: o.Name, Public: o.Public}); slices.Contains(wire.Clients, o.Name) {
			rule.Clients = append(rule.Clients, approver)
		} else {
			rule.Approvers = append(rule.Approvers, approver)
		}
	}
	return rule
}

// activeApproverCount returns the number of a rule's approvers who have neither been removed nor expired.
func activeApproverCount(rule api.KeyRule) int { return len(rule.Approvers) - len(rule.Former) }

// OperatorChangeWarnings returns warnings about replacing the operators in set with operators: which keys would have
// too few approvers or lose one of the clients to which they are restricted, and who would retain an escrow share.
// It returns nil if the approval rules cannot be read.
func OperatorChangeWarnings(
	ctx context.Context, c *client.Client, set fsm.OperatorSet, operators []fsm.Operator,
) []string {
	list, err := FetchAllRules(ctx, c.KeyRuleList)
	if err != nil {
		return nil
	}
	return PlannedOperatorChangeWarnings(ctx, c, set, operators, list.Rules, false /* replacesDKEK */)
}

// PlannedOperatorChangeWarnings is like [OperatorChangeWarnings], for a plan that makes other changes too. rules are
// the approval rules that the plan leaves alone.
func PlannedOperatorChangeWarnings(
	ctx context.Context, c *client.Client, set fsm.OperatorSet, operators []fsm.Operator,
	rules []api.KeyRule, replacesDKEK bool,
) []string {
	warnings := approverShortageWarnings(rules, operators)
	if !replacesDKEK {
		warnings = append(warnings, retainedShareWarnings(ctx, c, set, operators)...)
	}
	for _, o := range set.Operators {
		if _, stays := (fsm.OperatorSet{Operators: operators}).Find(o.Fingerprint()); !stays {
			warnings = append(warnings, RestrictedKeyWarnings(ctx, c, o.Name, o.Fingerprint().String())...)
		}
	}
	return warnings
}

// ApproverRemovalWarnings returns a warning for each approval rule that still names a client that has been removed.
// removed is that client's name or fingerprint. The result is nil if the rules cannot be read.
func ApproverRemovalWarnings(ctx context.Context, c *client.Client, removed string) (warnings []string) {
	list, err := FetchAllRules(ctx, c.KeyRuleList)
	if err != nil {
		return nil
	}
	for _, wire := range list.Rules {
		rule := RuleFromWire(wire)
		i := slices.IndexFunc(rule.Clients,
			func(o fsm.Operator) bool { return o.Name == removed || o.Fingerprint().String() == removed })
		if i < 0 {
			continue
		}
		name := rule.Clients[i].Name
		switch left := activeApproverCount(wire); {
		case left < rule.Approvals:
			warnings = append(warnings, fmt.Sprintf("key %s requires approval by %s, "+
				"but too few approvers remain to use it or change its rule: %s",
				wire.Key, rule, hints.For(cause.ApproversLost)))
		case left == rule.Approvals:
			warnings = append(warnings,
				fmt.Sprintf("key %s requires approval by %s, so every remaining approver must now approve: %s",
					wire.Key, rule, hints.For(cause.ApproversAllNeeded, name)))
		default:
			warnings = append(warnings, fmt.Sprintf("the approval rule of key %s still lists %s: %s",
				wire.Key, name, hints.For(cause.ApproverStillListed)))
		}
	}
	return warnings
}

// approverShortageWarnings returns a warning for each rule that would have too few approvers, or lose its last spare
// approver, if the cluster had the given operators.
func approverShortageWarnings(rules []api.KeyRule, operators []fsm.Operator) (warnings []string) {
	set := fsm.OperatorSet{Operators: operators}
	for _, wire := range rules {
		rule := RuleFromWire(wire)
		// The approvers after the change are the rule's clients, except for the removed or expired ones (wire.Former),
		// and those of the rule's operators who are in set.
		active := slices.DeleteFunc(slices.Clone(rule.Clients),
			func(o fsm.Operator) bool { return slices.Contains(wire.Former, o.Name) })
		active = append(active, rule.Among(set)...)
		switch left := len(active); {
		case left < rule.Approvals:
			warnings = append(warnings,
				fmt.Sprintf("key %s requires approval by %s, and cannot be used after this change: %s", wire.Key, rule,
					hints.For(cause.ChangeLocksKey)))
		case rule.Spare(active, set) < 0: // one too few, because the requester's own approval does not count
			warnings = append(warnings,
				fmt.Sprintf("key %s requires approval by %s, "+
					"and after this change no operator can use it or change its rule: %s", wire.Key, rule,
					hints.For(cause.ChangeLocksKey)))
		case left == rule.Approvals && left < activeApproverCount(wire):
			warnings = append(warnings, fmt.Sprintf("key %s requires approval by %s, "+
				"so after this change every remaining approver must approve: if one loses their private key, "+
				"nobody can use this key or change its rule. %s", wire.Key, rule, hints.For(cause.NoSpareApprover)))
		}
	}
	return warnings
}

// maxKeysInWarning is the maximum number of keys that one warning names.
const maxKeysInWarning = 5

// RestrictedKeyWarnings returns warnings about the keys whose permitted clients include a client, operator or node that
// is being removed. It returns nil if the node cannot list those keys.
func RestrictedKeyWarnings(ctx context.Context, c *client.Client, name, fingerprint string) (warnings []string) {
	if fingerprint == "" {
		return nil
	}
	page, err := c.KeyList(ctx, api.KeyListQuery{Client: fingerprint, Limit: api.MaxPage})
	if err != nil {
		return nil
	}

	// A locked key has no other permitted client left, whereas a shared key does. key.AbsentClients lists the
	// permitted clients that already cannot use the key, for example because they were removed.
	var locked, shared []string
	for _, key := range page.Keys {
		remains := func(client string) bool {
			return client != fingerprint && !slices.Contains(key.AbsentClients, client)
		}
		if !slices.Contains(key.Clients, fingerprint) || !slices.ContainsFunc(key.Versions, IsLiveVersion) {
			continue
		}
		if slices.ContainsFunc(key.Clients, remains) {
			shared = append(shared, key.Name)
		} else {
			locked = append(locked, key.Name)
		}
	}

	listFirst := func(keys []string) string { return strings.Join(keys[:min(len(keys), maxKeysInWarning)], ", ") }
	if locked != nil {
		warnings = append(warnings,
			fmt.Sprintf("without %s nobody can use key %s until operators allow another client: %s", name,
				listFirst(locked), hints.For(cause.KeyWithoutClient)))
	}
	if shared != nil {
		warnings = append(warnings,
			fmt.Sprintf("%s is still listed as a client of key %s: %s", name, listFirst(shared),
				hints.For(cause.ClientStillListed, fingerprint)))
	}
	if page.Next != "" || max(len(locked), len(shared)) > maxKeysInWarning {
		warnings = append(warnings,
			fmt.Sprintf("more keys list %s as a client: %s", name, hints.For(cause.ClientKeysOmitted, fingerprint)))
	}
	return warnings
}

// IsLiveVersion reports whether a key version is neither destroyed nor awaiting destruction.
func IsLiveVersion(v api.KeyVersion) bool {
	return v.State == api.VersionEnabled || v.State == api.VersionDisabled
}
