package simulation_test

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func ruleActions() []action {
	return []action{
		{"set a rule", 3, func(w *world) { w.setRule(pick(w, w.keyNames())) }},
		{"remove a rule", 1, func(w *world) {
			w.changeRule(pick(w, those(w.keyNames(), func(name string) bool { return w.rules[name] != nil })), nil)
		}},
		{"request several uses", 3, (*world).requestUses},
		{"deny a use", 1, func(w *world) {
			c, u := w.operator(), useOf(w.ruledPair())
			w.say("%v asks for a signature, which is denied", c)
			refusal := w.ask(c, u.route, u.request, u.answer, api.CodeUnapproved)
			need(refusal != nil && refusal.Pending != nil)
			denier := w.operator()
			w.ask(denier, api.CeremonyDeny, sign(denier.person, fsm.DomainDeny, w.ceremony(refusal.Pending.Ceremony)), nil)
		}},
		{"wait for approvals, or approve what waits", 3, func(w *world) {
			if w.waiting == nil {
				w.beginWaiting()
			} else {
				w.approveWaiting()
			}
		}},
	}
}

// ruledPair returns an enabled version of an ECDSA key for all clients, and gives that key a rule if it has none.
func (w *world) ruledPair() *version {
	v := pick(w, those(w.inState(api.VersionEnabled), func(v *version) bool {
		return isEC(v.name) && w.settings[v.name].named == nil
	}))
	w.reviveRule(v.name)
	if w.rules[v.name] == nil {
		w.setRule(v.name)
	}
	return v
}

func (w *world) setRule(name string) {
	approvers := shuffled(w, w.cluster.Operators)[:min(3, len(w.cluster.Operators))]
	w.changeRule(name, &rule{needed: 1 + w.rand.IntN(2), approvers: approvers, pinned: map[string]bool{}})
}

// present returns the approvers of a rule who are still operators.
func (w *world) present(r *rule) []*person {
	return those(r.approvers, func(p *person) bool { return slices.Contains(w.cluster.Operators, p) })
}

// approvers returns as many approvers as a rule needs, always the same ones.
func (w *world) approvers(r *rule) []*person { return w.present(r)[:r.needed] }

func names(people []*person) (all []string) {
	for _, p := range people {
		all = append(all, p.Name)
	}
	return all
}

// changeRule gives a key another rule, or with nil none.
func (w *world) changeRule(name string, next *rule) {
	w.reviveRule(name)
	c, request, by := w.operator(), api.KeyRuleRequest{Key: name}, w.enoughOperators()
	if next != nil {
		request.Approvals, request.Approvers = next.needed, names(next.approvers)
	}
	if r := w.rules[name]; r != nil {
		by = w.approvers(r)
	}
	w.say("%v gives %s the rule: %d of %v", c, name, request.Approvals, request.Approvers)
	w.stopWaiting()
	var opened api.Ceremony
	expected := []api.Code{api.CodeTooMany, api.CodeExists}
	if len(by) == 1 { // the model would not know whether a killed process has changed the rule
		need(w.ask(c, api.KeyRuleSet, request, &opened, expected...) == nil)
	} else {
		need(w.open(c, api.KeyRuleSet, request, &opened, expected...) == nil)
	}
	w.approve(opened.ID, by)
	if delete(w.rules, name); next != nil {
		w.rules[name] = next
		w.askWhoPinned(name)
	}
}

// askWhoPinned notes which members have pinned the rule of a key. It returns how many have.
func (w *world) askWhoPinned(name string) (count int) {
	var list api.KeyRules
	w.ask(w.operator(), api.KeyRuleList, api.KeyRuleQuery{Key: name}, &list)
	for _, r := range list.Rules {
		for _, member := range r.Pinned {
			w.rules[name].pinned[member] = true
			count++
		}
	}
	return count
}

// A permit is what approvers allow a caller to do with a version.
type permit struct {
	to    *person
	route string
	ref   ref
}

// spend reports whether a caller has an approval left for a request, and uses it up. The simulation
// has only one input for decryptions and MACs with a version, and an input may be repeated.
// A member that has not pinned the rule may need no approval, and then leaves it for later.
func (w *world) spend(at *member, p permit) bool {
	if !w.rules[p.ref.name].pinned[at.Name] {
		return true
	}
	left := w.approved[p]
	if left > 0 && p.route != api.KeyDecrypt && p.route != api.KeyMAC {
		w.approved[p]--
	}
	return left > 0
}

// askApproved is ask for a request that needs the approvals of the key's rule. It gets them if the
// node asks for them. After an expected refusal the step ends.
func (w *world) askApproved(c caller, v *version, route string, request, answer any, expected ...api.Code) {
	r, p := w.rules[v.name], permit{c.person, route, v.ref}
	if route == api.KeyEnableMarked { // the same approval serves both
		p.route = api.KeyEnable
	}
	if r == nil {
		need(w.ask(c, route, request, answer, expected...) == nil)
		return
	}
	w.reviveRule(v.name)
	by := w.approvers(r)
	for _, next := range [][]*person{by[1:], by[:1]} { // one approval too few, and then the last one
		if len(next) == 0 {
			continue
		}
		refusal := w.ask(c, route, request, answer, append(expected, api.CodeUnapproved)...)
		if refusal == nil {
			approvals.require(w.spend(c.at, p), "%v: %s with %v", c, route, v)
			return
		}
		need(refusal.Code == api.CodeUnapproved)
		rights.require(refusal.Pending != nil, "%v cannot ask for approvals: %v", c, refusal)
		if next[0] == by[0] {
			w.approved[p]++
		}
		w.say("  %v approve", names(next))
		w.approve(refusal.Pending.Ceremony, next)
	}
	if !w.insisting { // another node may lack the key until a rekey has refilled its device
		c = w.somewhere(c.person)
	}
	w.say("  %v asks again", c)
	need(w.ask(c, route, request, answer, expected...) == nil)
	w.spend(c.at, p)
}

// canPermit reports whether the cluster's command version allows the rotation of a key.
func (w *world) canPermit(name string) bool {
	return w.rules[name] == nil || w.newestView().CommandVersion() >= fsm.KeyPermitsSince
}

// askPermitted is ask for a rotation or a new schedule, which the operators and the approvers of the key's rule permit.
// The step ends if the cluster's command version has no such permits.
func (w *world) askPermitted(c caller, name, route string, request, answer any, expected ...api.Code) *api.Error {
	if w.rules[name] == nil {
		return w.ask(c, route, request, answer, expected...)
	}
	need(w.canPermit(name))
	w.reviveRule(name)
	p := permit{c.person, route, ref{name: name}}
	refusal := w.ask(c, route, request, answer, append(expected, api.CodeUnapproved, api.CodeTooMany)...)
	need(refusal == nil || refusal.Code != api.CodeTooMany)
	if refusal != nil && refusal.Pending != nil {
		w.approved[p]++
		w.approveByBoth(refusal.Pending.Ceremony, name)
		refusal = w.ask(c, route, request, answer, expected...)
	}
	if refusal == nil {
		approvals.require(w.spend(c.at, p), "%v: %s of %s", c, route, name)
	}
	return refusal
}

// requestUses gets approvals for several signatures, and makes some or all of them.
func (w *world) requestUses() {
	c, v, count := w.somewhere(w.cluster.Operators[0]), w.ruledPair(), 3
	w.say("%v asks for %d signatures with %v, which are approved", c, count, v)
	request, opened := api.KeyUsesRequest{Key: v.String(), Verb: api.VerbSign, Count: count}, api.Ceremony{}
	request.Reason = w.now().String()
	need(w.ask(c, api.KeyUses, request, &opened, api.CodeExists) == nil) // an earlier request may have uses left
	p := permit{c.person, api.KeySign, v.ref}
	w.approved[p] += count
	w.approve(opened.ID, w.approvers(w.rules[v.name]))
	for range 1 + w.rand.IntN(count) {
		c, u := w.somewhere(c.person), useOf(v)
		w.say("  %v signs", c)
		w.ask(c, u.route, u.request, u.answer)
		w.spend(c.at, p)
		w.used(c.person, v, u)
	}
}

// waiting is a request of the client batch that waits for its approvals while other steps are taken.
type waiting struct {
	ref
	use      use // of a deletion it has only the route and the request
	ceremony atomic.Pointer[string]
	cancel   context.CancelFunc
	ended    chan error
}

func (w *world) beginWaiting() {
	need(w.clients["batch"] != nil)
	v := w.ruledPair()
	w.settle()
	waits := &waiting{ref: v.ref, use: useOf(v), ended: make(chan error, 1)}
	if w.oneIn(2) {
		waits.use = use{route: api.KeyDelete, request: deletion(v, time.Second)}
	}
	w.say("batch asks all nodes for %s with %v, and waits for approvals", waits.use.route, v)
	ctx := client.WithApproval(w.ctx(), client.Approval{Wait: true, Expires: day, Progress: func(p api.Pending) { waits.ceremony.Store(&p.Ceremony) }})
	ctx, waits.cancel = context.WithCancel(ctx)
	c := w.connect(w.people["batch"], w.members...)
	go func() {
		defer c.Close()
		_, err := c.Do(ctx, waits.use.route, waits.use.request, waits.use.answer)
		waits.ended <- err
	}()
	w.waiting = waits
	time.Sleep(time.Second)
}

// watchWaiting checks that the waiting request has not succeeded by itself.
func (w *world) watchWaiting() {
	if w.waiting != nil && len(w.waiting.ended) > 0 {
		waits := w.waiting
		err := w.stopWaiting()
		approvals.require(err != nil, "batch: %s with %v", waits.use.route, waits.ref)
		w.say("  the wait of batch ends: %.100v", err)
	}
}

func (w *world) stopWaiting() error {
	waits := w.waiting
	if waits == nil {
		return nil
	}
	w.waiting = nil
	waits.cancel()
	return <-waits.ended
}

func (w *world) approveWaiting() {
	w.settle()
	w.watchWaiting()
	waits := w.waiting
	need(waits != nil && waits.ceremony.Load() != nil)
	v, id := w.versions[waits.ref], *waits.ceremony.Load()
	need(v != nil && v.state == api.VersionEnabled && w.clients["batch"] != nil)
	w.reviveRule(v.name)
	if w.restored && w.newestView().RewrapDue() { // all devices may have the new DKEK, and the key is under the former one
		w.refillAll()
	}
	var open api.Ceremony
	w.ask(w.operator(), api.CeremonyShow, api.CeremonyQuery{ID: id}, &open, api.CodeNotFound) // a restore may have taken it out
	need(open.State == api.CeremonyOpen && open.ExpiresAt.After(w.now().Add(patience)))
	w.say("what batch waits for is approved")
	began := w.now()
	w.approve(id, w.approvers(w.rules[v.name]))
	allEnds.eventually(func() string {
		if len(waits.ended) == 0 {
			return "batch still waits"
		}
		return ""
	})
	switch err := w.stopWaiting(); {
	case err != nil:
		rights.require(w.clients["batch"].any() && waits.use.route == api.KeySign, "batch: %v", err)
	case waits.use.route == api.KeyDelete:
		v.deleted(began, time.Second)
	default:
		w.used(w.people["batch"], v, waits.use)
	}
}
