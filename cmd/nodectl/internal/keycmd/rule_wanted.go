package keycmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// wantedRule returns the rule that a request leads to. Its approvers are NAME or NAME=FINGERPRINT.
func wantedRule(ctx context.Context, s *cli.Session, set fsm.OperatorSet, request api.KeyRuleRequest) (fsm.KeyRule, error) {
	rule := fsm.KeyRule{Approvals: request.Approvals, ExcludesAsker: request.ExcludesAsker}
	if len(request.Approvers) == 0 {
		rule.Approvers = slices.Clone(set.Operators)
	}
	for _, text := range request.Approvers {
		name, fingerprint, given := strings.Cut(text, "=")
		named := func(o fsm.Operator) bool { return o.Name == name }
		if slices.ContainsFunc(rule.Named(), named) {
			return rule, cli.Usage("approver %s is named twice", name)
		}
		var approver fsm.Operator
		var err error
		if i := slices.IndexFunc(set.Operators, named); i >= 0 {
			approver = set.Operators[i]
			rule.Approvers = append(rule.Approvers, approver)
		} else if approver, err = clientApprover(ctx, s, name); err != nil {
			return rule, err
		} else if rule.Clients = append(rule.Clients, approver); !given {
			s.App.Say("note: by the node's word, approver %s has the key %s: --approvers %[1]s=FINGERPRINT checks that", name, approver.Fingerprint())
		}
		if given && !strings.EqualFold(fingerprint, approver.Fingerprint().String()) {
			return rule, cli.Hint("nothing was opened: ask the approver, and see nodectl client list",
				fmt.Errorf("approver %s has the key %s, not %.64q", name, approver.Fingerprint(), fingerprint))
		}
	}
	for _, list := range [][]fsm.Operator{rule.Approvers, rule.Clients} {
		slices.SortFunc(list, func(a, b fsm.Operator) int {
			x, y := a.Fingerprint(), b.Fingerprint()
			return bytes.Compare(x[:], y[:])
		})
	}
	return rule, judgeRule(s.App, set, request.Key, rule)
}

// clientApprover returns the client with the role approver that has a name, as the node tells it.
func clientApprover(ctx context.Context, s *cli.Session, name string) (fsm.Operator, error) {
	var list api.Clients
	if err := s.Call(ctx, api.ClientList, nil, &list); err != nil {
		return fsm.Operator{}, err
	}
	for _, c := range list.Clients {
		if c.Name == name && c.Role == api.Approver {
			return fsm.Operator{Name: name, Public: c.Public}, nil
		}
	}
	return fsm.Operator{}, cli.Hint("see nodectl operator list and nodectl client list; nodectl client add --role approver adds an approver",
		fmt.Errorf("%.80q is no operator, and no client with the role approver", name))
}

// judgeRule refuses a rule that cannot be met. It describes any other, and warns of its risks.
func judgeRule(a *cli.App, set fsm.OperatorSet, key string, rule fsm.KeyRule) error {
	const more = "name more approvers; nodectl client add --role approver adds one"
	named := rule.Named()
	spare := rule.Spare(named, set)
	switch {
	case rule.Approvals > len(named):
		return cli.Hint(more, fmt.Errorf("%d approvals cannot come from %s", rule.Approvals, words.Count(len(named), "approver")))
	case spare < 0:
		return cli.Hint(more, fmt.Errorf("no operator could get the approval of %s, not even to change the rule", rule))
	}
	a.Say("key %s needs from then on: %s", key, rule)
	a.Say("%s", ceremonycmd.OwnRequestText(rule.ExcludesAsker))
	if len(rule.Clients) > 0 {
		a.Say("to enable, delete or export it, or to change its rule, %d of the operators must approve too", set.Approvals)
	}
	if rule.Approvals == len(named) {
		a.Say("warning: all approvers must sign: if one of them loses their key, nobody can use %s or change its rule", key)
		if rule.ExcludesAsker && len(rule.Approvers) > 0 {
			a.Say("warning: no request of an approver can be approved: somebody else has to ask")
		}
	} else if spare == 0 {
		a.Say("warning: if one approver loses their key, no present operator can use %s or change its rule", key)
	}
	if rule.Approvals > set.Approvals {
		a.Say("warning: %d of the operators can take the DKEK, and with it this key: nodectl operator policy --approvals %d", set.Approvals, rule.Approvals)
	}
	return nil
}

// sameRule reports whether two rules demand the same of the same people.
func sameRule(a, b fsm.KeyRule) bool {
	same := func(x, y fsm.Operator) bool { return x.Name == y.Name && x.Fingerprint() == y.Fingerprint() }
	return a.Approvals == b.Approvals && a.ExcludesAsker == b.ExcludesAsker &&
		slices.EqualFunc(a.Approvers, b.Approvers, same) && slices.EqualFunc(a.Clients, b.Clients, same)
}
