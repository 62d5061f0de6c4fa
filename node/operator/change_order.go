package operator

import (
	"cmp"
	"crypto/rand"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// phase orders the steps of changes. A use of a key needs the client's rights, its limits, the key's clients and the
// key's rule to allow it. So every step that only restricts comes before every step that only allows. Of the steps
// that do both, at most one may affect any use.
type phase int

const (
	phaseRevoke   phase = iota // clients lose rights, or are removed
	phasePolicy                // it ends open ceremonies, and new keys may depend on it
	phaseApprover              // new rules may name new approvers
	phaseRestrict              // stricter limits, fewer clients of a key, first rules
	phaseReplace               // steps that restrict some uses and allow others
	phaseKeys                  // new keys, labels and schedules
	phaseGrant                 // all that allows more
	phaseCleanUp               // the approvers of former rules are removed

	roundsPerPhase = 100 // more than the steps of one client
)

// noClient is a fingerprint of no key.
var noClient = strings.Repeat("f", 64)

// ordering divides changes into steps of one request or ceremony each.
type ordering struct {
	steps      []step
	rounds     map[subjectPhase]int   // how many are taken
	rules      map[string]*RuleChange // by key
	replaced   []string               // the keys whose rule or clients change in phaseReplace
	created    []*api.KeyCreateRequest
	needed     map[string]bool // the fingerprints of the approvers of rules that have to agree
	added      map[string]bool // the names and fingerprints of new clients
	unused     string          // ends a prefix so that no key has it
	usageUnder func(prefix string) (fsm.Verbs, error)
}

// orderChanges returns the steps for some changes. usageUnder returns what the existing keys with a prefix can do.
func orderChanges(changes []Change, usageUnder func(string) (fsm.Verbs, error)) ([]step, error) {
	o := &ordering{
		rounds: map[subjectPhase]int{}, rules: map[string]*RuleChange{}, needed: map[string]bool{},
		added: map[string]bool{}, unused: "no-key-" + strings.ToLower(rand.Text()[:8]), usageUnder: usageUnder,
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
	if c.Before == nil {
		o.created = append(o.created, &c.After)
	}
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
	case c.Before == nil && len(c.After.Limits) == 0:
		o.add(phaseGrant, &c)
	default:
		return (&userSteps{ordering: o, change: c, now: c.Before}).addAll()
	}
	return nil
}

// userSteps leads one user from its present rights to the new ones.
type userSteps struct {
	*ordering
	change ClientChange
	now    *Rights // after the steps so far
}

func (u *userSteps) moveTo(p phase, next *Rights) {
	if c := u.change; !next.Equal(u.now) {
		if c.Before, c.After, u.now = u.now, next, next; c.Before != nil {
			c.Public = nil
		}
		u.add(p, &c)
	}
}

func (u *userSteps) setAccess(p phase, prefixes []string, verbs fsm.Verbs) {
	u.moveTo(p, &Rights{sortedSet(prefixes), verbList(verbs), cmp.Or(u.now, &Rights{}).Limits})
}

func (u *userSteps) setLimits(p phase, limits []api.Limit) {
	for _, l := range limits {
		next := slices.DeleteFunc(slices.Clone(u.now.Limits), func(old api.Limit) bool { return old.Keys == l.Keys })
		if restricts(l) {
			next = append(next, l)
		}
		u.moveTo(p, &Rights{u.now.Prefixes, u.now.Verbs, next})
	}
}

func (u *userSteps) addAll() error {
	before, after := cmp.Or(u.now, &Rights{}), u.change.After
	var added, stricter, replaced, looser []api.Limit
	for _, l := range changedLimits(before, after) {
		switch old := before.limit(l.Keys); {
		case !restricts(old):
			added = append(added, l)
		case limitWithin(l, old):
			stricter = append(stricter, l)
		case limitWithin(old, l):
			looser = append(looser, l)
		default:
			replaced = append(replaced, l)
		}
	}
	full := len(before.Limits)+len(added) > fsm.MaxUseLimits
	if u.now != nil {
		u.revoke(full || u.overlap(replaced))
	}
	if full {
		u.setLimits(phaseRestrict, looser)
	}
	if err := u.prepareFor(added); err != nil {
		return err
	}
	u.setLimits(phaseRestrict, append(added, stricter...))
	u.setLimits(phaseReplace, replaced)
	u.setAccess(phaseGrant, after.Prefixes, verbSet(after.Verbs))
	u.setLimits(phaseGrant, looser)
	return nil
}

// overlap reports whether one of these limits covers a key that another step of phaseReplace affects.
func (u *userSteps) overlap(limits []api.Limit) bool {
	return slices.ContainsFunc(limits, func(l api.Limit) bool {
		inside := func(other api.Limit) bool { return other.Keys != l.Keys && limitCovers(l, other.Keys) }
		return slices.ContainsFunc(limits, inside) ||
			slices.ContainsFunc(u.replaced, func(key string) bool { return limitCovers(l, key) })
	})
}

// revoke takes away the access that the user does not keep, or all of it. A user must have a prefix and a verb.
func (u *userSteps) revoke(all bool) {
	if kept := u.now.shared(u.change.After); kept != nil && !all && len(kept.Prefixes) <= fsm.MaxPrefixes {
		u.setAccess(phaseRevoke, kept.Prefixes, verbSet(kept.Verbs))
	} else if verbs := verbSet(u.now.Verbs); len(u.now.Prefixes) > 0 {
		u.setAccess(phaseRevoke, []string{u.now.Prefixes[0] + u.unused}, cmp.Or(verbs&^fsm.Create, verbs))
	}
}

// prepareFor makes nodes accept new limits. They refuse one unless the user has a prefix and a verb that it could
// restrict. So the user first gets prefixes and verbs with which it can use no further key.
func (u *userSteps) prepareFor(limits []api.Limit) error {
	now, final := cmp.Or(u.now, &Rights{}), verbSet(u.change.After.Verbs)
	missing := slices.DeleteFunc(slices.Clone(limits), now.Reaches)
	if len(missing) == 0 {
		return nil
	}
	prefixes, present, _, err := u.prefixesFor(missing)
	prefixes, verbs := append(prefixes, now.Prefixes...), verbSet(now.Verbs)&final&^fsm.Create
	if err == nil && (verbs&fsm.KeyVerbs == 0 || verbs&present != 0 || len(prefixes) > fsm.MaxPrefixes) {
		var future fsm.Verbs
		prefixes, present, future, err = u.prefixesFor(limits)
		verbs = cmp.Or(final&fsm.KeyVerbs&^present, fsm.KeyVerbs&^present&^future)
		verbs &= -verbs // one is enough
	}
	if err != nil || verbs == 0 {
		return cmp.Or(err, invalid("client %s cannot get its limits on single keys before its rights: "+
			"limit prefixes instead, such as KEY*", u.change.Name))
	}
	u.setAccess(phaseRestrict, prefixes, verbs)
	return nil
}

// prefixesFor returns the narrowest prefixes that reach some limits, and what the present and the new keys with these
// prefixes can do.
func (u *userSteps) prefixesFor(limits []api.Limit) (prefixes []string, present, future fsm.Verbs, _ error) {
	after := u.change.After
	for _, l := range limits {
		if !after.Reaches(l) {
			return nil, 0, 0, invalid("client %s may use no key %s, so it cannot get that limit", u.change.Name, l.Keys)
		}
		if prefix, ok := strings.CutSuffix(l.Keys, "*"); ok {
			prefixes = append(prefixes, after.shared(&Rights{[]string{prefix}, after.Verbs, nil}).Prefixes[0]+u.unused)
			continue
		}
		usage, err := u.usageUnder(l.Keys)
		if err != nil {
			return nil, 0, 0, err
		}
		prefixes, present = append(prefixes, l.Keys), present|usage
		for _, key := range u.created {
			if strings.HasPrefix(key.Name, l.Keys) {
				future |= usageOf(key)
			}
		}
	}
	return prefixes, present, future, nil
}
