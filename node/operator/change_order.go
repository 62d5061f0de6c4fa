package operator

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

// phase orders the steps of changes. A use of a key needs the client's rights, its limits, the key's clients and the
// key's rule to allow it. So for each client and key, the steps that only restrict come first, then at most one step
// that does both, and then those that only allow.
type phase int

const (
	phaseRevoke     phase = iota // clients lose rights, or are removed
	phasePolicy                  // it ends open ceremonies, and new keys may depend on it
	phaseApprover                // new rules may name new approvers
	phaseRestrict                // fewer clients of a key, first rules
	phaseEarlyUsers              // other rights, for users who lose some on a key of phaseReplace
	phaseReplace                 // rules and clients of keys that restrict some uses and allow others
	phaseUsers                   // other rights, for all other users
	phaseKeys                    // new keys, labels and schedules
	phaseGrant                   // new clients, more clients of a key, removed rules
	phaseCleanUp                 // the approvers of former rules are removed

	roundsPerPhase = 100 // more than the steps of one subject
)

// noClient is a fingerprint of no key.
var noClient = strings.Repeat("f", 64)

// ordering divides changes into steps of one request or ceremony each.
type ordering struct {
	steps    []step
	rounds   map[subjectPhase]int   // how many are taken
	rules    map[string]*RuleChange // by key
	replaced []string               // the keys whose rule or clients change in phaseReplace
	needed   map[string]bool        // the fingerprints of the approvers of rules that have to agree
	added    map[string]bool        // the names and fingerprints of new clients
}

// CheckOrder returns the error of [Operator.PlanChanges] for changes that have no safe order. It asks no node.
func CheckOrder(changes []Change) error {
	_, err := orderChanges(changes)
	return err
}

// orderChanges returns the steps for some changes.
func orderChanges(changes []Change) ([]step, error) {
	o := &ordering{
		rounds: map[subjectPhase]int{}, rules: map[string]*RuleChange{}, needed: map[string]bool{},
		added: map[string]bool{},
	}
	var keys []KeyChange
	var clients []ClientChange
	for _, change := range changes {
		switch c := change.(type) {
		case *PolicyChange:
			o.add(phasePolicy, new(*c))
		case *RuleChange:
			o.addRule(*c)
		case *KeyChange:
			keys = append(keys, *c)
		case *ClientChange:
			if clients = append(clients, *c); c.Before == nil {
				o.added[c.Name], o.added[c.Fingerprint] = true, true
			}
		}
	}
	for _, c := range keys {
		o.addKey(c)
	}
	for _, c := range clients {
		if err := o.addClient(c); err != nil {
			return nil, err
		}
	}
	slices.SortStableFunc(o.steps, func(a, b step) int {
		return a.(Change).position().Round - b.(Change).position().Round
	})
	return o.steps, nil
}

// add puts a step into a phase, after the steps that its subject already has there.
func (o *ordering) add(p phase, c Change) {
	at := subjectPhase{c.subject(), p}
	c.position().Round = int(p)*roundsPerPhase + o.rounds[at]
	o.rounds[at]++
	o.steps = append(o.steps, c)
}

type subjectPhase struct {
	subject string
	phase   phase
}

func (o *ordering) addRule(c RuleChange) {
	o.rules[c.Key] = &c
	o.needApprovers(c.Before)
	switch {
	case c.Before.Approvals == 0:
		o.add(phaseRestrict, &c)
	case c.After.Approvals == 0:
		o.add(phaseGrant, &c)
	default:
		o.replaced = append(o.replaced, c.Key)
		o.add(phaseReplace, &c)
	}
}

func (o *ordering) needApprovers(rule api.KeyRule) {
	for _, fingerprint := range clientsIn(rule) {
		o.needed[fingerprint] = true
	}
}

func (o *ordering) addKey(c KeyChange) {
	if !c.changesPolicy() {
		c.Rule = api.KeyRule{}
		o.add(phaseKeys, &c)
		return
	}
	o.needApprovers(c.Rule)
	rule, old, next := o.rules[c.After.Name], c.Before.Clients, c.After.Clients
	add := func(p phase, c KeyChange) {
		if o.add(p, &c); rule != nil && rule.Round < c.Round {
			c.Rule = rule.After
		}
	}
	kept := slices.DeleteFunc(slices.Clone(old), func(f string) bool { return !slices.Contains(next, f) })
	switch {
	case len(old) == 0 || len(next) > 0 && len(kept) == len(next):
		add(phaseRestrict, c)
	case len(next) == 0 || len(kept) == len(old):
		add(phaseGrant, c)
	case rule == nil || rule.Before.Approvals == 0 || rule.After.Approvals == 0:
		o.replaced = append(o.replaced, c.After.Name)
		add(phaseReplace, c)
	default: // former clients must not get the new rule, nor new clients the former one
		first := c
		first.After = *c.Before
		if first.After.Clients = kept; len(kept) == 0 {
			first.After.Clients = []string{noClient}
		}
		c.Before = &first.After
		add(phaseRestrict, first)
		add(phaseGrant, c)
	}
}

func (o *ordering) addClient(c ClientChange) error {
	switch {
	case c.After == nil && o.needed[c.Fingerprint] && !o.added[c.Name] && !o.added[c.Fingerprint]:
		o.add(phaseCleanUp, &c)
	case c.After == nil:
		o.add(phaseRevoke, &c)
	case c.Role == api.Approver:
		o.add(phaseApprover, &c)
	case c.Before == nil:
		o.add(phaseGrant, &c)
	default:
		return o.changeUser(c)
	}
	return nil
}

// changeUser first takes rights away, which needs no approvals, and makes the rest of the change in one step. A key's
// new rule or clients must not meet rights that this step removes, nor its former ones rights that this step gives.
func (o *ordering) changeUser(c ClientChange) error {
	first := c
	if first.After = c.Before.restrictedBy(c.After); !first.After.Equal(c.Before) {
		o.add(phaseRevoke, &first)
	}
	c.Before = first.After
	loses := slices.IndexFunc(o.replaced, func(key string) bool { return c.Before.exceedsOn(key, c.After) })
	switch {
	case c.Before.Equal(c.After):
	case loses < 0:
		o.add(phaseUsers, &c)
	case !slices.ContainsFunc(o.replaced, func(key string) bool { return c.After.exceedsOn(key, c.Before) }):
		o.add(phaseEarlyUsers, &c)
	default:
		return hints.With("nothing was changed; apply these two changes one after the other", fmt.Errorf(
			"client %s cannot change together with the rule or clients of key %s: between the steps "+
				"it could do what is allowed neither before nor after", c.Name, o.replaced[loses]))
	}
	return nil
}
