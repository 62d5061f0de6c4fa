package ceremonycmd

import (
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// ruleFromWire converts a rule from its form in the API.
func ruleFromWire(wire api.KeyRule) fsm.KeyRule {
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

// OwnRequestText says whether a rule counts the approval of the one who asks.
func OwnRequestText(excludesAsker bool) string {
	if excludesAsker {
		return "an approver's approval of their own request does not count"
	}
	return "an approver may approve their own request"
}

// explainRuleOptions shows what a new rule has beside its operators.
func explainRuleOptions(w io.Writer, rule fsm.KeyRule) {
	for _, client := range rule.Clients {
		cli.Row(w, "  approver", client.Name+" "+client.Fingerprint().String()+"  no operator: compare the fingerprint with its owner")
	}
	cli.Row(w, "own requests", OwnRequestText(rule.ExcludesAsker))
}

// sayOwnRequest tells somebody who approves their own request about a key whether its rule counts that.
func sayOwnRequest(ctx context.Context, s *cli.Session, c api.Ceremony) {
	if c.Key == "" || c.AskedBy == nil || s.Signer == nil {
		return
	}
	var list api.KeyRules
	if own, err := SignerFingerprint(s.Signer); err != nil || own != c.AskedBy.Fingerprint ||
		s.Call(ctx, api.KeyRuleList, api.KeyRuleQuery{Key: c.Key}, &list) != nil || len(list.Rules) == 0 {
		return
	}
	if list.Rules[0].ExcludesAsker {
		s.App.Say("note: this is your own request, and the rule of key %s does not count your approval of it", c.Key)
	} else {
		s.App.Say("note: this is your own request, and the rule of key %s lets an approver approve that: "+
			"nodectl key rule set --exclude-asker forbids it", c.Key)
	}
}

// stranded says which keys would have too few approvers, or lose a named client, with these operators, by the node's word.
// A node of an earlier version has no rules.
func stranded(ctx context.Context, s *cli.Session, operators []fsm.Operator) []string {
	var list api.KeyRules
	if cli.AllRules(ctx, s.Call, &list) != nil {
		return nil
	}
	return append(strandedRules(list.Rules, operators), keysOfLeaving(ctx, s, operators)...)
}

// StrandedWithout says which keys have too few approvers since a client was removed, which is given by its
// name or fingerprint.
func StrandedWithout(ctx context.Context, s *cli.Session, client string) (warnings []string) {
	var list api.KeyRules
	if cli.AllRules(ctx, s.Call, &list) != nil {
		return nil
	}
	for _, wire := range list.Rules {
		rule := ruleFromWire(wire)
		i := slices.IndexFunc(rule.Clients, func(o fsm.Operator) bool { return o.Name == client || o.Fingerprint().String() == client })
		if i < 0 {
			continue
		}
		name := rule.Clients[i].Name
		switch left := len(wire.Approvers) - len(wire.Former); {
		case left < rule.Approvals:
			warnings = append(warnings, fmt.Sprintf("key %s needs %s, and can neither be used nor get another rule until enough of them are added again, "+
				"with the same keys: nodectl client add --role approver", wire.Key, rule))
		case left == rule.Approvals:
			warnings = append(warnings, fmt.Sprintf("key %s needs %s, and now all who are left: "+
				"replace %s in its rule (nodectl key rule set)", wire.Key, rule, name))
		default:
			warnings = append(warnings, fmt.Sprintf("the rule of key %s still names %s: take that name out (nodectl key rule set)", wire.Key, name))
		}
	}
	return warnings
}

func strandedRules(rules []api.KeyRule, operators []fsm.Operator) (warnings []string) {
	set := fsm.OperatorSet{Operators: operators}
	for _, wire := range rules {
		rule := ruleFromWire(wire)
		present := slices.DeleteFunc(slices.Clone(rule.Clients), func(o fsm.Operator) bool { return slices.Contains(wire.Former, o.Name) })
		present = append(present, rule.Among(set)...)
		switch left := len(present); {
		case left < rule.Approvals:
			warnings = append(warnings,
				fmt.Sprintf("key %s needs %s, and cannot be used afterwards: change its rule first (nodectl key rule set)", wire.Key, rule))
		case rule.Spare(present, set) < 0:
			warnings = append(warnings, fmt.Sprintf("key %s needs %s, and afterwards no operator can use it or change its rule: "+
				"change its rule first (nodectl key rule set)", wire.Key, rule))
		case left == rule.Approvals && left < len(wire.Approvers)-len(wire.Former):
			warnings = append(warnings, fmt.Sprintf("key %s needs %s, and afterwards all who are left: "+
				"if one of them loses their key, nobody can use it or change its rule. Name more approvers (nodectl key rule set)", wire.Key, rule))
		}
	}
	return warnings
}

// askingClient finds a client among those who asked for a ceremony. An approver may not list clients.
func askingClient(ctx context.Context, s *cli.Session, fingerprint string) Caller {
	var list api.Ceremonies
	if answer, err := s.Do(ctx, api.CeremonyList, api.CeremonyListQuery{Limit: api.MaxPage}, &list); err == nil {
		for _, c := range list.Ceremonies {
			if by := c.AskedBy; by != nil && by.Fingerprint == fingerprint && by.Role == "client" {
				return Caller{Fingerprint: fingerprint, Role: "client", Name: by.Name, Source: sourceOf(s, answer.Node)}
			}
		}
	}
	return Caller{Fingerprint: fingerprint}
}
