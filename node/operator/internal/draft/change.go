package draft

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// PlanChanges returns a plan that applies changes, which may contain at most one change for each client, key and rule.
// The intention is a string that identifies the command. If the caller has an unfinished plan with the same intention
// that can be resumed, PlanChanges returns that plan. Otherwise, if changes is empty, it returns
// [session.ErrUnchanged].
func (dr *Drafter) PlanChanges(
	ctx context.Context, intention, reason string, lifetime time.Duration, changes []plan.Change,
) (*engine.ReviewedPlan, error) {
	p, err := dr.FindPlan(ctx, intention)
	// A plan can be resumed if nothing prevents it from continuing, it has steps left, and the caller is its author.
	resumable := p != nil && p.Refusal == nil && p.Done < len(p.Steps) && p.Mine
	if err != nil || resumable {
		return p, err
	} else if len(changes) == 0 {
		return nil, session.ErrUnchanged
	}

	steps, err := OrderChanges(changes)
	if err != nil {
		return nil, err
	}
	return dr.NewPlan(ctx, engine.Draft{Intention: intention, Reason: reason, Lifetime: lifetime, Steps: steps})
}

// A phase determines when a step runs. The steps of a plan are not applied atomically, so they are ordered such that no
// intermediate state allows an operation that is forbidden both before and after the plan.
//
// A key operation must be allowed by the client's permissions, its limits, the key's client list and the key's rule.
// For each pair of client and key, the steps that only restrict access therefore come first, then at most one step
// that both restricts and grants, and then the steps that only grant.
//
// In this file, a user is any client that is not an approver. The subject of a step is the client, key, rule or policy
// that the step changes.
type phase int

const (
	phaseRevoke     phase = iota // revoke permissions and remove clients
	phasePolicy                  // change the policy, which aborts open ceremonies; new keys may depend on it
	phaseApprover                // add or change approvers, which new rules may name
	phaseRestrict                // narrow client lists, and add rules to keys that have none
	phaseEarlyUsers              // finish changing the users that lose access to a key of phaseReplace
	phaseReplace                 // replace rules and client lists, which may both restrict and grant
	phaseUsers                   // finish changing all other users
	phaseKeys                    // create keys, and change labels and schedules
	phaseGrant                   // add clients, widen client lists and remove rules
	phaseCleanUp                 // remove the approvers that the old rules still needed

	roundsPerPhase = 100 // exceeds the number of steps that one subject can have
)

// An ordering splits changes into steps of one request or ceremony each, and assigns each step to a round.
// Rounds run in ascending order, and the steps of one round may run concurrently.
type ordering struct {
	steps           []plan.Terms
	rounds          map[subjectPhase]int        // the number of rounds used so far
	rules           map[string]*plan.RuleChange // indexed by key name
	replacedKeys    []string                    // keys whose rule or client list changes in phaseReplace
	neededApprovers map[string]bool             // fingerprints of the clients that may have to approve a step
	newClients      map[string]bool             // names and fingerprints of the clients being added
}

type subjectPhase struct {
	subject string
	phase   phase
}

// OrderChanges splits changes into steps and sorts them into a safe order (see [phase]). It returns an error if it
// finds no such order.
func OrderChanges(changes []plan.Change) ([]plan.Terms, error) {
	o := &ordering{
		rounds: map[subjectPhase]int{}, rules: map[string]*plan.RuleChange{}, neededApprovers: map[string]bool{},
		newClients: map[string]bool{},
	}
	var keys []plan.KeyChange
	var clients []plan.ClientChange
	for _, change := range changes {
		switch c := change.(type) {
		case *plan.PolicyChange:
			o.add(phasePolicy, new(*c))
		case *plan.RuleChange:
			o.addRule(*c)
		case *plan.KeyChange:
			keys = append(keys, *c)
		case *plan.ClientChange:
			clients = append(clients, *c)
			if c.Before == nil {
				o.newClients[c.Name], o.newClients[c.Fingerprint] = true, true
			}
		}
	}

	// addKey depends on the rule changes, and addClient on both the rule changes and the key changes.
	for _, c := range keys {
		o.addKeyAndSchedule(c)
	}
	for _, c := range clients {
		if err := o.addClient(c); err != nil {
			return nil, err
		}
	}
	slices.SortStableFunc(o.steps, func(a, b plan.Terms) int {
		return a.(plan.Change).Position().Round - b.(plan.Change).Position().Round
	})
	return o.steps, nil
}

// add appends c to phase p, in the round after any steps that its subject already has in that phase.
func (o *ordering) add(p phase, c plan.Change) {
	at := subjectPhase{c.Subject(), p}
	c.Position().Round = int(p)*roundsPerPhase + o.rounds[at]
	o.rounds[at]++
	o.steps = append(o.steps, c)
}

// addRule adds the step that changes a key's approval rule. A rule with zero Approvals means that the key has none.
func (o *ordering) addRule(c plan.RuleChange) {
	o.rules[c.Key] = &c
	o.markApproversNeeded(c.Before)
	switch {
	case c.Before.Approvals == 0: // the key gets its first rule
		o.add(phaseRestrict, &c)
	case c.After.Approvals == 0: // the rule is removed
		o.add(phaseGrant, &c)
	default:
		o.replacedKeys = append(o.replacedKeys, c.Key)
		o.add(phaseReplace, &c)
	}
}

func (o *ordering) markApproversNeeded(rule api.KeyRule) {
	for _, fingerprint := range plan.ClientApprovers(rule) {
		o.neededApprovers[fingerprint] = true
	}
}

// addKeyAndSchedule adds the steps of a key change. If the key has an approval rule before or after the plan, a new
// schedule can need a ceremony of its own. It then gets a separate step, which follows all others for that key.
func (o *ordering) addKeyAndSchedule(c plan.KeyChange) {
	finalRule := c.Rule
	if change := o.rules[c.After.Name]; change != nil {
		finalRule = change.After
	}
	if !c.SetsSchedule() || (c.Rule.Approvals == 0 && finalRule.Approvals == 0) {
		o.addKey(c)
		return
	}
	schedule := plan.KeyChange{After: c.After, Rotated: c.Rotated, Rule: finalRule}
	if c.Before == nil {
		c.After.RotateEverySeconds, schedule.Rotated = 0, time.Now().UTC()
	} else {
		c.After.RotateEverySeconds = c.Before.RotateEverySeconds
	}
	schedule.Before = new(c.After)
	if !reflect.DeepEqual(c.Before, &c.After) {
		o.addKey(c)
	}
	o.markApproversNeeded(finalRule)
	o.add(phaseGrant, &schedule)
}

// addKey adds the steps of a key change. Their phases depend on how the key's client list changes.
func (o *ordering) addKey(c plan.KeyChange) {
	// A key's policy consists of its client list and its number of copies. Changing it requires a ceremony, for which
	// c.Rule records the key's approval rule. Other changes need no ceremony, and so no rule.
	if !c.ChangesPolicy() {
		c.Rule = api.KeyRule{}
		o.add(phaseKeys, &c)
		return
	}
	o.markApproversNeeded(c.Rule)
	rule, old, next := o.rules[c.After.Name], c.Before.Clients, c.After.Clients
	add := func(p phase, c plan.KeyChange) {
		// o.add assigns c.Round and stores the pointer, so the change to c.Rule below also affects the stored step.
		o.add(p, &c)
		if rule != nil && rule.Round < c.Round { // the new rule is already active when this step runs
			c.Rule = rule.After
		}
	}

	// kept holds the fingerprints of the clients that are on both lists.
	kept := slices.DeleteFunc(slices.Clone(old), func(f string) bool { return !slices.Contains(next, f) })
	switch { // an empty list admits every client
	case len(old) == 0 || (len(next) > 0 && len(kept) == len(next)): // no client is added
		add(phaseRestrict, c)
	case len(next) == 0 || len(kept) == len(old): // no client is removed
		add(phaseGrant, c)
	case rule == nil || rule.Before.Approvals == 0 || rule.After.Approvals == 0: // the rule is not replaced too
		o.replacedKeys = append(o.replacedKeys, c.After.Name)
		add(phaseReplace, c)
	default:
		// Removed clients must not have access under the new rule, nor added clients under the old one. Narrow the
		// list to the common clients before the rule is replaced, and widen it afterwards.
		first := c
		first.After = *c.Before
		first.After.Clients = kept
		if len(kept) == 0 { // an empty list would admit every client, so list a fingerprint that no client has
			first.After.Clients = []string{plan.NoClient}
		}
		c.Before = &first.After
		add(phaseRestrict, first)
		add(phaseGrant, c)
	}
}

// addClient adds the steps of a client change. c.Before is nil for a new client, and c.After for a removed one.
func (o *ordering) addClient(c plan.ClientChange) error {
	identityReused := o.newClients[c.Name] || o.newClients[c.Fingerprint] // a new client needs c's name or key
	switch {
	case c.After == nil && o.neededApprovers[c.Fingerprint] && !identityReused:
		o.add(phaseCleanUp, &c) // the client may still have to approve a step
	case c.After == nil:
		o.add(phaseRevoke, &c)
	case c.Role == api.Approver:
		o.add(phaseApprover, &c)
	case c.Before == nil:
		o.add(phaseGrant, &c)
	default:
		return o.addUserChange(c)
	}
	return nil
}

// addUserChange splits the change of an existing user into at most two steps. The first only revokes permissions, which
// needs no approvals, and the second applies the rest. If the second step reduces access to a key of phaseReplace, it
// must precede that phase, and if it extends access, it must follow it. A step that does both causes an error.
func (o *ordering) addUserChange(c plan.ClientChange) error {
	first := c
	first.After = c.Before.RestrictedBy(c.After)
	if !first.After.Equal(c.Before) {
		o.add(phaseRevoke, &first)
	}
	c.Before = first.After // c is now the rest of the change
	// a.ExceedsForKey(key, b) reports whether a may permit an operation with key that b denies. lossIndex therefore
	// identifies the first replaced key to which the user loses some access, and is -1 if there is none.
	lossIndex := slices.IndexFunc(o.replacedKeys, func(key string) bool { return c.Before.ExceedsForKey(key, c.After) })
	switch {
	case c.Before.Equal(c.After): // the first step was the whole change
	case lossIndex < 0:
		o.add(phaseUsers, &c)
	case !slices.ContainsFunc(o.replacedKeys, func(key string) bool { return c.After.ExceedsForKey(key, c.Before) }):
		// The user loses access to a replaced key, and gains access to none.
		o.add(phaseEarlyUsers, &c)
	default:
		return hints.Wrap("nothing was changed; apply the changes to client "+c.Name+" and to key "+
			o.replacedKeys[lossIndex]+" one after the other", fmt.Errorf(
			"client %s cannot change together with the rule or clients of key %s: between the steps, the client "+
				"could gain access that neither the old nor the new settings allow", c.Name, o.replacedKeys[lossIndex]))
	}
	return nil
}
