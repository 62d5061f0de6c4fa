package draft

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/apiform"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// draftClientsAndRules returns the steps that restore the backup's clients and rules. set holds the operators of the
// new cluster. It returns an error if too few approvers remain for a rule, unless the rule's key is left out.
func (r *rebuilder) draftClientsAndRules(set fsm.OperatorSet) ([]plan.Terms, error) {
	var changes []plan.Change
	byName := func(a, b *fsm.Client) int { return cmp.Compare(a.Name, b.Name) }
	clients := slices.SortedFunc(r.backup.State.Clients(), byName)
	for _, name := range r.WithoutClients {
		if !slices.ContainsFunc(clients, func(c *fsm.Client) bool { return c.Name == name }) {
			return nil, session.Invalidf("the backup has no client %.63q to leave out", name)
		}
	}

	// A client's Acts record who added it and who last extended its access. If either was an operator who is not in
	// the new cluster, the client is still restored, but with a warning.
	byFormerOperator := func(a *fsm.Attribution) bool {
		author, isOperator := a.Operator()
		_, stays := set.Find(author.Fingerprint)
		return isOperator && !stays
	}
	approvers := map[dkek.Fingerprint]string{}
	for _, c := range clients {
		if r.includesClient(c, set) {
			changes = append(changes, clientAddition(c))
			if byFormerOperator(c.Acts.Added) || byFormerOperator(c.Acts.Granted) {
				r.warn("client %s was granted access by a former operator: to omit it, pass --without-client", c.Name)
			}
			if c.Role == fsm.RoleApprover {
				approvers[c.Fingerprint] = c.Name
			}
		}
	}

	for record := range r.backup.State.NewestRules() {
		if !record.RequiresApproval() {
			continue
		}
		if rule, ok := r.adaptRule(record, set, approvers); ok {
			changes = append(changes, &plan.RuleChange{Key: record.Name, After: ruleToWire(rule)})
		} else if !slices.Contains(r.WithoutKeys, record.Name) {
			return nil, hints.Wrap("pass more operators to nodectl node setup, or omit the key with --without-key",
				fmt.Errorf("key %s requires approval by %s, but too few approvers remain", record.Name, record.Rule))
		}
	}
	return OrderChanges(changes)
}

// includesClient reports whether the plan has a step that adds c, and may add a warning.
//
// The operators draft the plan at different times, and must get the same steps. A client that has expired since the
// backup therefore still gets a step, unless it is an approver. The step is skipped when the plan runs.
func (r *rebuilder) includesClient(c *fsm.Client, set fsm.OperatorSet) bool {
	isApprover := c.Role == fsm.RoleApprover
	// c has become an operator if one has its key or, in the case of an approver, its name.
	isOperator := slices.ContainsFunc(set.Operators, func(o fsm.Operator) bool {
		return o.Fingerprint() == c.Fingerprint || (isApprover && o.Name == c.Name)
	})
	switch {
	case slices.Contains(r.WithoutClients, c.Name):
		r.warn("left out: client %s; keys that are restricted to this client are unusable "+
			"until you allow another with nodectl key set", c.Name)
	case isOperator:
		r.warn("left out: client %s, who is now an operator", c.Name)
	case safety.CheckLoginOwner(c.Login) != nil: // nodes would refuse the step
		r.warn("left out: login %s, which names no owner; after the rebuild, add it with a claim that does", c.Name)
	case c.Expired(min(r.backup.Time, time.Now().UnixMilli())): // the backup's time may come from a wrong clock
		// It was already unusable in the lost cluster, so no warning is needed.
	case c.Expired(time.Now().UnixMilli()):
		r.warn("left out: client %s, which expired at %s; if you still need it, add it after the rebuild",
			c.Name, words.Time(time.UnixMilli(c.Ends)))
		return !isApprover // a new rule must not name an expired approver
	default:
		return true
	}
	return false
}

// clientAddition returns the change that adds c. It omits limits that have no effect, because nodes reject them.
func clientAddition(c *fsm.Client) *plan.ClientChange {
	client := apiform.Client(c)
	if c.Login != nil {
		// A login's fingerprint is derived from its JWT settings when it is added, and remains if they are changed.
		// The new cluster derives the fingerprint from the current settings.
		client.Fingerprint = c.Login.Fingerprint().String()
	}
	permissions := &plan.Permissions{Prefixes: client.Prefixes, Verbs: client.Verbs, EndsAt: client.EndsAt}
	permissions.Limits = slices.DeleteFunc(client.Limits,
		func(l api.Limit) bool { return !permissions.OverlapsLimit(l) })
	return &plan.ClientChange{
		Name: c.Name, Fingerprint: client.Fingerprint, Role: client.Role, Public: c.Public, Auth: client.Auth,
		Login: client.Login, After: permissions,
	}
}

// adaptRule calls [fsm.KeyRule.Adapt], and warns if that changes the rule.
func (r *rebuilder) adaptRule(
	record *fsm.RuleRecord, set fsm.OperatorSet, clients map[dkek.Fingerprint]string,
) (rule fsm.KeyRule, ok bool) {
	rule, ok = record.Rule.Adapt(set, clients)
	if ok {
		r.warnIfRuleChanges(record, rule)
	}
	return rule, ok
}

// warnIfRuleChanges warns if rule, which replaces record in the new cluster, has other approvers.
func (r *rebuilder) warnIfRuleChanges(record *fsm.RuleRecord, rule fsm.KeyRule) {
	old := record.Rule
	switch {
	case wire.SameRule(rule, old): // no warning
	case rule.String() == old.String():
		r.warn("key %s still requires approval by %s, but some of them have new keys: "+
			"confirm those keys with their owners before you approve", record.Name, rule)
	default:
		r.warn("key %s required approval by %s, and will require %s; check the new approvers before you approve",
			record.Name, old, rule)
	}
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
