package engine

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file has the runners that change the policy, a client, a key or a rule. A runner's done method reports whether
// one member shows the step's result, and its do method executes the step for the plan's author.
//
// Each change records the state Before and After the step. If the cluster shows neither, somebody has made a
// conflicting change since the plan was created, and the step fails.
//
// A plan may change the same subject, such as one client, in several steps. LaterSteps returns those that follow
// this one. Requests that can need approvals go through r.verbsFor(step), which approves them as part of the step.

// policyRunner changes the cluster's policy, or the number of operators who must approve.
type policyRunner struct{ *plan.PolicyChange }

func (c *policyRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	return c.IsApplied(ctx, v.Client)
}

func (c *policyRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if err := r.Gate.CheckPreconditions(ctx, step, nil); err != nil {
		return api.Ceremony{}, err
	}
	policy := c.After
	if c.DisablesDualControl() {
		// A policy omits DualControl when it is off, but a request that omits it leaves the setting unchanged.
		policy.DualControl = new(false)
	}
	return r.verbsFor(step).Govern(ctx, api.GovernRequest{
		Number: step.Operators.Number, Approvals: c.ApprovalsAfter, Policy: &policy,
		CeremonyTerms: r.termsFor(step),
	})
}

// clientRunner adds, changes or removes a client.
type clientRunner struct{ *plan.ClientChange }

// currentClient returns the client that has the change's fingerprint, or nil if v shows no such client.
func (c *clientRunner) currentClient(ctx context.Context, v *memberView) (*api.Client, error) {
	clients, err := cached(ctx, v, &v.cachedClients, func(ctx context.Context) (map[string]*api.Client, error) {
		list, err := v.Client.ClientList(ctx)
		clients := map[string]*api.Client{}
		for _, client := range list.Clients {
			clients[client.Fingerprint] = &client
		}
		return clients, err
	})
	return clients[c.Fingerprint], err
}

// done reports whether the client matches the result of this step, or of a later step that overwrites it.
func (c *clientRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	client, err := c.currentClient(ctx, v)
	isResult := func(s plan.Change) bool { return s.(*plan.ClientChange).Matches(client, s.(*plan.ClientChange).After) }
	return err == nil && (isResult(c.ClientChange) || slices.ContainsFunc(c.LaterSteps(), isResult)), err
}

func (c *clientRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	// The run caches the members' responses in views. Discard expired ones before checking for a conflict.
	if time.Now().After(r.viewsExpire) {
		r.invalidateViews()
	}
	switch client, err := c.currentClient(ctx, r.viewOf(anyMember)); {
	case err != nil || c.Matches(client, c.After): // a match leaves nothing to do
		return none, err
	case !c.Matches(client, c.Before):
		return none, step.ConflictError("client " + c.Name)
	}
	return none, c.send(ctx, r, step)
}

// send sends the request that makes the change. A nil After removes the client, and a nil Before adds it.
// Under dual control, a change that grants access needs approvals. SendGuarded then adds the author's approval.
func (c *clientRunner) send(ctx context.Context, r *Run, step *plan.Step) error {
	v := r.verbsFor(step)
	if c.After == nil {
		if _, err := v.Client.ClientRemove(ctx, api.ClientRemoveRequest{Client: c.Fingerprint}); err != nil {
			return err
		}
		return c.recordRemoval(r, step)
	}
	if c.Before == nil {
		q := api.ClientAddRequest{
			Name: c.Name, Public: c.Public, Role: c.Role, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs,
			Limits: c.After.Limits, Auth: c.Auth, Login: c.Login, EndsAt: c.After.EndsAt,
		}
		if len(c.Public) == 0 && c.Login == nil {
			// A client with neither a key nor a login has a token, of which the plan knows only the fingerprint.
			q.Fingerprint = c.Fingerprint
		}
		q.Revive = c.mayRevive(r, step)
		if !q.Revive && c.Auth != api.AuthToken {
			if err := c.checkNotRemoved(ctx, r); err != nil {
				return err
			}
		}
		_, err := verbs.SendGuarded(ctx, v, v.Client.ClientAdd, q)
		return err
	}
	return c.sendUpdate(ctx, v)
}

// sendUpdate changes an existing client, normally with ClientSet, which carries any changed limits inline. A limit
// restricts the rate or the hours of the client's key operations.
//
// If the step changes exactly one limit and nothing else, ClientLimit sets that limit instead. A limit that restricts
// nothing stands for its removal, which uses ClientUnlimit.
func (c *clientRunner) sendUpdate(ctx context.Context, v *verbs.Verbs) (err error) {
	switch fingerprint, limits := c.Fingerprint, plan.ChangedLimits(c.Before, c.After); {
	case len(limits) == 0 || c.NeedsInlineLimits():
		q := api.ClientSetRequest{Client: fingerprint, Prefixes: c.After.Prefixes, Verbs: c.After.Verbs, Limits: limits}
		q.Login = c.LoginChange()
		if !c.Before.SameExpiry(c.After) {
			q.EndsAt, q.Forever = c.After.EndsAt, c.After.EndsAt == nil
		}
		_, err = verbs.SendGuarded(ctx, v, v.Client.ClientSet, q)
	case wire.LimitHasEffect(limits[0]):
		q := api.ClientLimitRequest{Client: fingerprint, Limit: limits[0]}
		_, err = verbs.SendGuarded(ctx, v, v.Client.ClientLimit, q)
	default:
		q := api.ClientUnlimitRequest{Client: fingerprint, Keys: limits[0].Keys}
		_, err = verbs.SendGuarded(ctx, v, v.Client.ClientUnlimit, q)
	}
	return err
}

// keyRunner creates a key or changes its settings.
type keyRunner struct{ *plan.KeyChange }

// done reports whether the key matches the result of this step, or of a later step that overwrites it.
func (c *keyRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	key, err := v.showKey(ctx, step)
	switch {
	case v.isHidden(err):
		// The caller is an approver who cannot see the key, because its rule does not list them at present. Infer the
		// progress from the order of the steps:
		//
		//   - If a later step changes the rule, assume that it has run and removed the caller. This step is then done.
		//   - If none does, an earlier step has yet to add the caller to the rule, so this step has not run either.
		isRuleChange := func(s plan.Change) bool { _, ok := s.(*plan.RuleChange); return ok }
		return slices.ContainsFunc(c.LaterSteps(), isRuleChange), nil
	case errors.Is(err, &api.Error{Code: api.CodeNotFound}):
		return false, nil
	case err != nil:
		return false, err
	}
	// isResult reports whether each setting of the key has the value from this step or from the step s, which may be
	// partly done. If s is this step itself, all settings must therefore match it.
	isResult := func(s plan.Change) bool {
		k, ok := s.(*plan.KeyChange)
		return ok && keyMatches(key, &c.After, &k.After)
	}
	if !isResult(c.KeyChange) && !slices.ContainsFunc(c.LaterSteps(), isResult) {
		return false, nil
	}
	return c.copiesDone(ctx, v, key)
}

// copiesDone reports whether a key has the number of copies that the step sets. In a step, 0 means the policy's number.
func (c *keyRunner) copiesDone(ctx context.Context, v *memberView, key api.Key) (bool, error) {
	switch {
	case c.Before == nil || c.Before.Copies == c.After.Copies: // the step does not change the number
		return true, nil
	case c.After.Copies != 0:
		return key.Copies == c.After.Copies, nil
	case !v.isOperator: // only operators can read the policy, so any change counts
		return key.Copies != c.Before.Copies, nil
	}
	policy, err := cached(ctx, v, &v.cachedPolicy, v.Client.PolicyShow)
	return key.Copies == policy.Copies, err // nodes report the policy's copies for a key that sets none
}

// isHidden reports whether err can mean that the caller, who is not an operator, may not see a key because the key's
// rule does not list them.
func (v *memberView) isHidden(err error) bool {
	apiErr, ok := errors.AsType[*api.Error](err)
	return ok && !v.isOperator &&
		slices.Contains([]api.Code{api.CodeForbidden, api.CodeNotAllowed, api.CodeNotFound}, apiErr.Code)
}

// keyMatches reports whether each setting of a key, except for its copies, is that of a or of b. A mix is
// possible because each setting has its own request.
func keyMatches(key api.Key, a, b *api.KeyCreateRequest) bool {
	fixedMatch := key.Type == a.Type && wire.VerbSet(key.Usage) == plan.EffectiveUsage(a) && key.Legacy == a.Legacy
	clientsMatch := slices.Equal(key.Clients, a.Clients) || slices.Equal(key.Clients, b.Clients)
	labelsMatch := maps.Equal(key.Labels, a.Labels) || maps.Equal(key.Labels, b.Labels)
	scheduleMatches := key.RotateEverySeconds == a.RotateEverySeconds || key.RotateEverySeconds == b.RotateEverySeconds
	optionsMatch := key.EqualExceptCopies(a.KeyOptions) || key.EqualExceptCopies(b.KeyOptions)
	return fixedMatch && clientsMatch && optionsMatch && labelsMatch && scheduleMatches
}

func (c *keyRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, err error) {
	want := c.After
	if c.Before == nil {
		// If the new key already exists, an earlier attempt may have created it, so it is compared below.
		if err = r.createKey(ctx); !errors.Is(err, &api.Error{Code: api.CodeExists}) {
			return none, err
		}
	}
	key, err := r.Client.KeyShow(ctx, api.KeyQuery{Key: want.Name})
	// An earlier attempt may have changed some settings, so each may have its old or its new value. A new key has no
	// old values, and must match want.
	if err != nil || !keyMatches(key, cmp.Or(c.Before, &want), &want) {
		return none, cmp.Or(err, step.ConflictError(c.Subject()))
	}
	if !maps.Equal(key.Labels, want.Labels) {
		if _, err := r.Client.KeyLabels(ctx, api.KeyLabelsRequest{Key: want.Name, Labels: want.Labels}); err != nil {
			return none, err
		}
	}
	if key.RotateEverySeconds != want.RotateEverySeconds {
		_, err = verbs.SendGuarded(ctx, r.verbsFor(step), r.Client.KeySchedule, c.ScheduleRequest())
	}
	if err != nil || !c.ChangesPolicy() { // a key's policy is its clients and options, which need a ceremony
		return none, err
	}
	return r.verbsFor(step).SetKeyPolicy(ctx, c.Request(r.termsFor(step)))
}

// ruleRunner sets or removes the approval rule of a key.
type ruleRunner struct{ *plan.RuleChange }

func (c *ruleRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	rule, err := v.verbsFor(step).CurrentRule(ctx, c.Key)
	// An approver who is not an operator sees only the rules that name them. If they see none, assume that this step
	// has removed them from the rule.
	if err == nil && !v.isOperator && rule.Approvals == 0 {
		return true, nil
	}
	return err == nil && rule.Equal(describe.RuleFromWire(c.After)), err
}

func (c *ruleRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	// The rule's approvers can complete the ceremony of an earlier attempt at any moment, without the author. Look for
	// that ceremony before reading the rule, so that a completion between the two queries is not missed.
	if signed, err := r.readSignedStep(step); err == nil && signed.Ceremony != "" {
		earlier, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
		if err == nil && earlier.State == api.CeremonyOpen {
			return r.verbsFor(step).ApproveOpened(ctx, earlier)
		}
	}
	switch rule, err := r.verbsFor(step).CurrentRule(ctx, c.Key); {
	case err != nil || rule.Equal(describe.RuleFromWire(c.After)): // a match leaves nothing to do
		return none, err
	case !rule.Equal(describe.RuleFromWire(c.Before)):
		return none, step.ConflictError("the approval rule of key " + c.Key)
	}
	q := api.KeyRuleRequest{
		CeremonyTerms: r.termsFor(step), Key: c.Key, Approvals: c.After.Approvals,
		ExcludesAsker: c.After.ExcludesAsker,
	}
	for _, a := range c.After.Approvers {
		q.Approvers = append(q.Approvers, a.Name+"="+fsm.FingerprintOf(a.Public).String())
	}
	return r.verbsFor(step).SetKeyRule(ctx, q)
}
