package simulation_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// appliedFile is the intention of nodectl apply, for one client, one key with its rule, and the policy.
type appliedFile struct {
	client     *person
	rights     *operator.Rights // nil removes the client
	key, label string
	rule       *rule // nil is none
	staleFor   int64 // 0 leaves the policy out

	dualControl bool // is on while the command runs
}

func (f *appliedFile) String() string {
	return fmt.Sprintf("apply %s (kept: %v), %s (rule: %v), stale-for %d", f.client.Name, f.rights != nil, f.key,
		f.rule != nil, f.staleFor)
}

func (w *world) applyFile() {
	f := &appliedFile{
		client: w.people[pick(w, clientNames)], key: pick(w, w.keyNames()), label: fmt.Sprint(w.rand.IntN(1e6)),
		staleFor: pick(w, []int64{0, 30, 1800}),
	}
	if !w.oneIn(4) {
		f.rights = &operator.Rights{Prefixes: []string{""}, Verbs: api.Verbs()}
		if w.oneIn(2) {
			f.rights.Limits = []api.Limit{{Keys: "*", Count: 2, PerSeconds: 86400}}
		}
	}
	if !w.oneIn(3) {
		f.rule = &rule{needed: 1 + w.rand.IntN(2), approvers: w.enoughOperators()}
	}
	w.give(&command{intention: f, author: pick(w, w.cluster.Operators)})
}

func (f *appliedFile) prepare(w *world) []*person {
	// nodectl refuses a file with a deleted key or an unknown approver before it makes a plan.
	need(w.newest(f.key) == nil || w.lives(f.key))
	need(f.rule == nil || len(w.present(f.rule)) == len(f.rule.approvers))
	w.reviveRule(f.key)
	w.refillAll()
	possible := len(w.inState(api.VersionPending)) == 0
	if f.dualControl = possible && w.oneIn(3); f.dualControl {
		w.denyLeftovers()
		w.setDualControl(true)
	}
	if r := w.rules[f.key]; r != nil {
		return w.approvers(r)
	}
	return nil
}

func (f *appliedFile) restart(w *world, m *member) { w.restart(m) }

// appliedState is what a cluster has of the subjects of a file.
type appliedState struct {
	rights *operator.Rights
	key    api.Key
	rule   api.KeyRule
	policy api.Policy
}

func (f *appliedFile) read(ctx context.Context, op *operator.Operator) (now appliedState, err error) {
	remote := op.Client()
	clients, clientsErr := remote.ClientList(ctx)
	for _, c := range those(clients.Clients, func(c api.Client) bool { return c.Name == f.client.Name }) {
		now.rights = &operator.Rights{Prefixes: c.Prefixes, Verbs: c.Verbs, Limits: c.Limits}
	}
	keys, keysErr := remote.KeyList(ctx, api.KeyListQuery{Prefix: f.key})
	for _, key := range keys.Keys {
		now.key = key
	}
	rules, rulesErr := remote.KeyRuleList(ctx, api.KeyRuleQuery{})
	for _, r := range those(rules.Rules, func(r api.KeyRule) bool { return r.Key == f.key && r.Approvals > 0 }) {
		now.rule = r
	}
	now.policy, err = remote.PolicyShow(ctx)
	return now, errors.Join(err, clientsErr, keysErr, rulesErr)
}

// wire returns a rule, which may be nil, as nodes report it.
func (r *rule) wire() (shown api.KeyRule) {
	if r == nil {
		return shown
	}
	shown.Approvals = r.needed
	for _, p := range r.approvers {
		shown.Approvers = append(shown.Approvers,
			api.OperatorKey{Name: p.Name, Public: p.Public().Public, Fingerprint: p.Public().Fingerprint().String()})
	}
	slices.SortFunc(shown.Approvers, func(a, b api.OperatorKey) int {
		return strings.Compare(a.Fingerprint, b.Fingerprint)
	})
	return shown
}

func (r *rule) is(shown api.KeyRule) bool {
	same := func(a, b api.OperatorKey) bool { return a.Name == b.Name }
	return shown.Approvals == r.wire().Approvals && slices.EqualFunc(shown.Approvers, r.wire().Approvers, same)
}

func (f *appliedFile) changes(now appliedState) (all []operator.Change) {
	if public := f.client.Public(); !now.rights.Equal(f.rights) {
		all = append(all, &operator.ClientChange{
			Name: f.client.Name, Fingerprint: public.Fingerprint().String(), Public: public.Public, Role: api.User,
			Before: now.rights, After: f.rights, Revives: now.rights == nil, // it may have been removed
		})
	}
	if k := now.key; k.Labels["label"] != f.label {
		c := &operator.KeyChange{}
		c.After = api.KeyCreateRequest{Name: f.key, Type: string(typeOf(f.key)), Usage: usageOf(f.key)}
		if k.Name != "" {
			c.After.Usage, c.After.Labels, c.After.Clients = k.Usage, k.Labels, k.Clients
			c.After.RotateEverySeconds = k.RotateEverySeconds
			c.Before = new(c.After)
		}
		c.After.Labels = map[string]string{"label": f.label}
		all = append(all, c)
	}
	if !f.rule.is(now.rule) {
		all = append(all, &operator.RuleChange{Key: f.key, Before: now.rule, After: f.rule.wire()})
	}
	if next := now.policy; f.staleFor != 0 && next.StaleForSeconds != f.staleFor {
		next.StaleForSeconds = f.staleFor
		all = append(all, &operator.PolicyChange{
			Before: now.policy, After: next, ApprovalsBefore: neededOperators, ApprovalsAfter: neededOperators,
		})
	}
	return all
}

func (f *appliedFile) plan(ctx context.Context, op *operator.Operator) (*operator.Plan, error) {
	now, err := f.read(ctx, op)
	if err != nil {
		return nil, err
	}
	return op.PlanChanges(ctx, "apply "+f.label, "", 0, f.changes(now))
}

func (f *appliedFile) refuses(w *world, err error) bool {
	return strings.Contains(err.Error(), "quarantined") && w.restored ||
		strings.Contains(err.Error(), "cannot change together") && f.hasNoSafeOrder(w) ||
		errors.Is(err, &api.Error{Code: api.CodeUnsupported}) &&
			slices.ContainsFunc(w.members, func(m *member) bool { return !m.has.device.makes(f.key) })
}

// hasNoSafeOrder reports whether the file replaces both a rule, and a client's hours by a count.
func (f *appliedFile) hasNoSafeOrder(w *world) bool {
	before := w.clients[f.client.Name]
	return w.rules[f.key] != nil && f.rule != nil &&
		before != nil && !before.until.IsZero() && f.rights != nil && len(f.rights.Limits) > 0
}

func (f *appliedFile) observe(w *world, done bool) {
	faulty := w.faulty
	w.repair()
	c := w.operator()
	op := w.proceduresOf(c)
	defer op.Client().Close()
	now, err := f.read(w.ctx(), op)
	allEnds.require(err == nil, "%v", err)
	plansEnd.require(!done || f.changes(now) == nil, "the plan is done, and the cluster has %+v", now)
	_, operators := c.at.Pins()
	w.governs, w.governBegun, w.policy = operators.Number-1, operators.Number, now.policy
	if !w.rules[f.key].is(now.rule) {
		plansEnd.require(f.rule.is(now.rule), "%s has neither its former rule nor the new one: %+v", f.key, now.rule)
		if delete(w.rules, f.key); f.rule != nil {
			w.rules[f.key] = &rule{f.rule.needed, f.rule.approvers, map[string]bool{}}
		}
	}
	f.observeClient(w, now.rights)
	if f.dualControl {
		w.denyLeftovers()
		w.setDualControl(false)
	}
	if now.key.Labels["label"] == f.label {
		w.labels[f.key] = f.label
	}
	if now.key.Name != "" && w.newest(f.key) == nil {
		approvals.require(f.rule == nil || w.rules[f.key] != nil, "%s exists before its rule", f.key)
		w.ask(c, api.KeyShow, api.KeyQuery{Key: f.key}, &now.key)
		if faulty {
			w.freeName(f.key)
		}
		w.made(c, now.key)
	}
}

// observeClient checks that the client can do only what it could before the plan, or can after it.
func (f *appliedFile) observeClient(w *world, now *operator.Rights) {
	name := f.client.Name
	switch before := w.clients[name]; {
	case now == nil:
		plansEnd.require(before == nil || f.rights == nil, "%s is removed", name)
		w.recordRemoval(name)
	case now.Equal(f.rights):
		w.clients[name] = &limits{count: 2 * len(now.Limits)}
	case before != nil && !before.any() && f.rights != nil && len(f.rights.Limits) > 0 && len(now.Limits) > 0:
		w.clients[name] = &limits{count: 2} // a plan restricts a client before it gives it more
	default:
		limitsHold.require(before != nil && before.any() == (len(now.Limits) > 0), "%s has the rights %+v", name, now)
	}
}
