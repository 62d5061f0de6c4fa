package draft

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// access is a model of all that decides about the uses of one client.
type access struct {
	rights *plan.Permissions
	keys   map[string]*api.KeyCreateRequest
	rules  map[string]api.KeyRule
}

// modelUse is the count-th use of a key in some hours, which one person has approved.
type modelUse struct {
	key             string
	verb            fsm.Verbs
	count           int64
	hours, approver string
	second          int64
}

var (
	modelKeys   = []string{"a/1", "a/10", "b/1"}
	modelClient = fsm.FingerprintOf(nil).String()
)

func (a access) allows(u modelUse) bool {
	key, rule := a.keys[u.key], a.rules[u.key]
	if a.rights == nil || key == nil || !a.rights.CoversKey(u.key) || wire.VerbSet(a.rights.Verbs)&plan.EffectiveUsage(key)&u.verb == 0 {
		return false
	}
	refuses := func(l api.Limit) bool {
		return plan.LimitCovers(l, u.key) && (l.Count != 0 && u.count > l.Count || l.Hours != nil && l.Hours.From != u.hours)
	}
	return !slices.ContainsFunc(a.rights.Limits, refuses) &&
		(a.rights.EndsAt == nil || u.second < a.rights.EndsAt.Unix()) &&
		(key.Clients == nil || slices.Contains(key.Clients, modelClient)) &&
		(rule.Approvals == 0 || rule.Approvers[0].Name == u.approver)
}

func (a access) uses() (allowed []modelUse) {
	for _, key := range modelKeys {
		for _, verb := range []fsm.Verbs{fsm.Sign, fsm.Verify, fsm.Encrypt, fsm.Decrypt} {
			for i := range 24 {
				u := modelUse{key, verb, int64(i%3 + 1), "xy"[i/3%2:][:1], "xy"[i/6%2:][:1], int64(i / 12)}
				if a.allows(u) {
					allowed = append(allowed, u)
				}
			}
		}
	}
	return allowed
}

func subset[T any](rng *rand.Rand, all ...T) (some []T) {
	for _, item := range all {
		if rng.IntN(2) == 0 {
			some = append(some, item)
		}
	}
	return some
}

func drawAccess(rng *rand.Rand) access {
	a := access{keys: map[string]*api.KeyCreateRequest{}, rules: map[string]api.KeyRule{}}
	r := &plan.Permissions{Prefixes: subset(rng, "a/", "a/10", "b/")}
	r.Verbs = subset(rng, api.VerbSign, api.VerbDecrypt, api.VerbList)
	for _, keys := range subset(rng, "*", "a/*", "a/1", "b/1") {
		l := api.Limit{Keys: keys, Count: rng.Int64N(3)}
		if l.Count == 0 || rng.IntN(2) == 0 {
			l.Hours = &api.Hours{From: "xy"[rng.IntN(2):][:1]}
		}
		if r.OverlapsLimit(l) {
			r.Limits = append(r.Limits, l)
		}
	}
	if rng.IntN(3) == 0 {
		r.EndsAt = new(time.Unix(1, 0))
	}
	if r.Prefixes != nil && r.Verbs != nil {
		a.rights = r
	}
	for _, name := range modelKeys {
		a.keys[name] = &api.KeyCreateRequest{Name: name, Type: "rsa-2048", Clients: subset(rng, modelClient, "other")}
		for _, approver := range subset(rng, "x", "y") {
			a.rules[name] = api.KeyRule{Approvals: 1, Approvers: []api.OperatorKey{{Name: approver}}}
		}
	}
	return a
}

func (a access) changesTo(b access) (changes []plan.Change) {
	if !a.rights.Equal(b.rights) {
		changes = append(changes, &plan.ClientChange{Fingerprint: modelClient, Before: a.rights, After: b.rights})
	}
	for _, name := range modelKeys {
		if !reflect.DeepEqual(a.keys[name], b.keys[name]) {
			changes = append(changes, &plan.KeyChange{Before: a.keys[name], After: *b.keys[name]})
		}
		if !reflect.DeepEqual(a.rules[name], b.rules[name]) {
			changes = append(changes, &plan.RuleChange{Key: name, Before: a.rules[name], After: b.rules[name]})
		}
	}
	return changes
}

// take makes a step, and returns an error if a node would refuse it.
func (a *access) take(s plan.Terms) error {
	switch c := s.(type) {
	case *plan.KeyChange:
		a.keys[c.After.Name] = &c.After
	case *plan.RuleChange:
		a.rules[c.Key] = c.After
	case *plan.ClientChange:
		if !a.rights.Equal(c.Before) || c.After != nil && slices.ContainsFunc(c.After.Limits, func(l api.Limit) bool {
			return (c.Before == nil || !wire.LimitHasEffect(c.Before.Limit(l.Keys))) && !c.After.OverlapsLimit(l)
		}) {
			return fmt.Errorf("%+v cannot follow %+v", c.After, a.rights)
		}
		a.rights = c.After
		return c.Validate()
	}
	return nil
}

// checkOrder reports whether the changes were accepted.
func checkOrder(t *testing.T, rng *rand.Rand, now, after access) bool {
	t.Helper()
	steps, err := OrderChanges(now.changesTo(after))
	if err != nil { // the hint says to divide them
		half := access{after.rights, now.keys, now.rules}
		if _, err := OrderChanges(access{now.rights, after.keys, after.rules}.changesTo(after)); err != nil {
			t.Fatal(err)
		}
		checkOrder(t, rng, half, after)
		return false
	}
	rng.Shuffle(len(steps), reflect.Swapper(steps)) // a round has no order
	slices.SortFunc(steps, func(a, b plan.Terms) int { return a.(plan.Change).Position().Round - b.(plan.Change).Position().Round })
	before := now.uses()
	for i, s := range steps {
		reached := func(s plan.Terms) bool { c, ok := s.(*plan.ClientChange); return ok && c.After.Equal(now.rights) }
		if _, ok := s.(*plan.ClientChange); ok && slices.ContainsFunc(steps[i:], reached) {
			continue // it counts as done
		}
		err := now.take(s)
		for _, u := range now.uses() {
			if !after.allows(u) && !slices.Contains(before, u) {
				err = fmt.Errorf("it allows %+v", u)
			}
		}
		if err != nil {
			all, _ := json.Marshal(steps)
			t.Fatalf("step %d: %v\n%s", i+1, err, all)
		}
	}
	if left := now.changesTo(after); left != nil {
		t.Fatalf("the steps leave out %+v", left[0])
	}
	return true
}

func TestNoStepAllowsMoreThanBeforeOrAfter(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 1))
	refused := 0
	for range 2000 {
		before := drawAccess(rng)
		for _, name := range subset(rng, subset(rng, modelKeys...)...) {
			delete(before.keys, name)
		}
		if !checkOrder(t, rng, before, drawAccess(rng)) {
			refused++
		}
	}
	if refused > 400 {
		t.Errorf("%d of 2000 changes are refused", refused)
	}

	full := func(keys string) access {
		a := drawAccess(rand.New(rand.NewPCG(1, 1)))
		a.keys["a/1"].Clients = nil
		a.rights = &plan.Permissions{Prefixes: []string{"a/"}, Verbs: []api.Verb{api.VerbSign}, Limits: []api.Limit{{Keys: keys, Count: 1}}, EndsAt: nil}
		for i := range fsm.MaxUseLimits - 1 {
			a.rights.Limits = append(a.rights.Limits, api.Limit{Keys: fmt.Sprint("a/x", i), Count: 1})
		}
		return a
	}
	checkOrder(t, rng, full("a/1"), full("a/*"))
}

func TestAClientKeepsWorkingWhileItGetsALimitedPrefix(t *testing.T) {
	before := &plan.Permissions{Prefixes: []string{"a/"}, Verbs: []api.Verb{api.VerbSign}}
	after := &plan.Permissions{Prefixes: []string{"a/", "b/"}, Verbs: before.Verbs, Limits: []api.Limit{{Keys: "b/*", Count: 1}}, EndsAt: nil}
	steps, err := OrderChanges([]plan.Change{&plan.ClientChange{Before: before, After: after}})
	pauses := func(s plan.Terms) bool { return before.Exceeds(s.(*plan.ClientChange).After) }
	if err != nil || len(steps) != 1 || slices.ContainsFunc(steps, pauses) {
		t.Fatal(len(steps), err)
	}
}
