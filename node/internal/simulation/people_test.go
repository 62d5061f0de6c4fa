package simulation_test

import (
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// clientNames are app, which asks in the steps, and batch, which waits for approvals meanwhile.
var clientNames = []string{"app", "batch"}

// countsMeet is how long after a fault the nodes may differ in their counts of uses: docs/tasks/clients.md.
const countsMeet = 3 * time.Second

func peopleActions() []action {
	return []action{
		{"add a client", 4, func(w *world) {
			c, name := w.operator(), pick(w, those(clientNames, func(name string) bool { return w.clients[name] == nil }))
			w.addClient(c, name)
			w.use(w.somewhere(w.people["app"]), pick(w, those(w.inState(api.VersionEnabled), func(*version) bool { return name == "app" })))
		}},
		{"remove a client", 1, func(w *world) { w.removeClient(w.operator(), w.anyClient()) }},
		{"limit a client", 2, func(w *world) { w.limitClient(w.anyClient()) }},
		{"lift a limit", 1, func(w *world) {
			c, name := w.operator(), w.anyClient()
			need(w.clients[name].any())
			w.say("%v lifts the limit of %s", c, name)
			w.ask(c, api.ClientUnlimit, api.ClientUnlimitRequest{Client: name, Keys: "*"}, nil)
			w.clients[name] = &limits{}
		}},
		{"use a key until the limit", 2, func(w *world) {
			need(w.clients["app"] != nil)
			v := pick(w, w.inState(api.VersionEnabled))
			if !w.clients["app"].any() {
				w.limitClient("app")
			}
			w.settle()
			time.Sleep(countsMeet)
			for range w.clients["app"].count + 1 {
				w.use(w.somewhere(w.people["app"]), v)
			}
		}},
		{"replace an operator", 2, (*world).replaceOperator},
		{"make a token under dual control", 1, (*world).tokenUnderDualControl},
		{"change the policy", 1, func(w *world) {
			c, policy := w.operator(), api.Policy{}
			w.ask(c, api.PolicyShow, nil, &policy)
			policy.StaleForSeconds, policy.DeleteAfterSeconds = pick(w, []int64{0, 20, 3600}), pick(w, []int64{3600, 7 * 86400})
			if w.canRequireAudit() {
				policy.RequireAudit = new(!describe.RequiresAudit(policy))
			}
			w.say("%v changes the policy to: %s", c, describe.Policy(policy))
			id := w.openGovern(c, api.GovernRequest{Policy: &policy}).ID
			samePeriods := policy.StaleForSeconds == w.policy.StaleForSeconds &&
				policy.DeleteAfterSeconds == w.policy.DeleteAfterSeconds
			if samePeriods && describe.RequiresAudit(w.policy) && !describe.RequiresAudit(policy) {
				w.protectiveCeremony = id
			}
			w.approve(id, w.enoughOperators())
			if !describe.RequiresAudit(policy) {
				policy.RequireAudit = nil // as responses show it
			}
			w.policy = policy
			w.governs++
		}},
	}
}

func (w *world) anyClient() string {
	return pick(w, those(clientNames, func(name string) bool { return w.clients[name] != nil }))
}

func (w *world) addClient(c caller, name string) {
	w.say("%v adds the client %s", c, name)
	request := api.ClientAddRequest{Name: name, Public: w.people[name].Public().Public, Role: api.User, Prefixes: []string{""}, Verbs: api.Verbs()}
	w.ask(c, api.ClientAdd, request, nil)
	w.clients[name] = &limits{}
}

func (w *world) removeClient(c caller, name string) {
	w.say("%v removes the client %s", c, name)
	w.ask(c, api.ClientRemove, api.ClientRemoveRequest{Client: name}, nil)
	w.recordRemoval(name)
}

func (w *world) recordRemoval(client string) {
	delete(w.clients, client)
	w.removedClients = append(w.removedClients, client)
}

// limited returns the refusal that a caller's limits may cause. A node without a majority keeps to
// the last limits that it knows.
func (w *world) limited(c caller) []api.Code {
	if l := w.clients[c.Name]; l != nil && (l.any() || w.faulty && !l.known) {
		return []api.Code{api.CodeLimited}
	}
	return nil
}

func (w *world) limitClient(name string) {
	c := w.operator()
	next, limit := &limits{count: 2}, api.Limit{Keys: "*", Count: 2, PerSeconds: 86400}
	if w.oneIn(2) {
		from := w.now().UTC().Truncate(time.Minute).Add(-time.Hour)
		next = &limits{from: from, until: from.Add(2 * time.Hour)}
		limit = api.Limit{Keys: "*", Hours: &api.Hours{From: from.Format("15:04"), Until: next.until.Format("15:04"), Zone: "UTC"}}
		need(limit.Hours.Until != "00:00")
	}
	w.say("%v limits %s to %d uses a day, in the hours %v", c, name, limit.Count, limit.Hours)
	need(w.ask(c, api.ClientLimit, api.ClientLimitRequest{Client: name, Limit: limit}, nil) == nil)
	w.clients[name] = next
}

func (w *world) openGovern(c caller, request api.GovernRequest) (opened api.Ceremony) {
	request.Number = w.governs + 1
	request.Stolen = len(request.Remove) > 0 // the removal may leave a rule with too few approvers
	var expected []api.Code
	if w.governBegun == request.Number { // a step that ended early may have left one open
		expected = []api.Code{api.CodeWrongState}
	}
	w.governBegun = request.Number
	need(w.open(c, api.OperatorGovern, request, &opened, expected...) == nil)
	return opened
}

// replaceOperator removes an operator whose key was stolen, and adds a new one. The thief denies that.
func (w *world) replaceOperator() {
	gone, last := pick(w, w.cluster.Operators), w.oneIn(3)
	if last { // gone approves last, and could not ask again if a fault lost the answer
		w.settle()
	}
	others := those(w.cluster.Operators, func(p *person) bool { return p != gone })
	c, added := w.somewhere(pick(w, others)), nodetest.NewOperator(fmt.Sprintf("operator-%d", firstOperators+w.formerGoverns+w.governs))
	w.say("%v replaces %s by %s", c, gone.Name, added.Name)
	opened := w.openGovern(c, api.GovernRequest{
		Add: []api.OperatorKey{{Name: added.Name, Public: added.Public().Public}}, Remove: []string{gone.Public().Fingerprint().String()},
	})
	if !last && w.oneIn(2) && !w.faulty && len(others) >= neededOperators {
		w.say("  %s denies it", gone.Name)
		w.once(w.somewhere(gone), [16]byte{}, api.CeremonyDeny, sign(gone, fsm.DomainDeny, opened), nil)
		operatorsDo.require(w.ceremony(opened.ID).State == api.CeremonyOpen, "%s has ended their own removal", gone.Name)
	}
	by := append([]*person{gone}, shuffled(w, others)...) // otherwise gone approves only if the others are too few
	if by = by[len(by)-neededOperators:]; last {
		w.approve(opened.ID, by[1:])
		w.say("  %s approves last", gone.Name)
		w.ask(w.somewhere(gone), api.CeremonyApprove, sign(gone, fsm.DomainApproval, opened), new(api.Ceremony))
	} else {
		w.approve(opened.ID, by)
	}
	w.cluster.Operators = append(others, added)
	w.governs++
}

// removeOperator removes any operator, also one whom rules or keys name. Enough for a ceremony must remain.
func (w *world) removeOperator() {
	gone := pick(w, w.cluster.Operators)
	others := those(w.cluster.Operators, func(p *person) bool { return p != gone })
	c := w.somewhere(pick(w, others))
	w.say("%v removes %s", c, gone.Name)
	request := api.GovernRequest{Number: w.governs + 1, Remove: []string{gone.Public().Fingerprint().String()}, Stolen: true}
	if len(others) < neededOperators {
		refusal := w.ask(c, api.OperatorGovern, request, nil, api.CodeBadRequest)
		noSilentLoss.require(refusal != nil, "too few operators for a ceremony would be left")
		return
	}
	w.protectiveCeremony = w.openGovern(c, request).ID
	w.approve(w.protectiveCeremony, shuffled(w, others)[:neededOperators])
	w.cluster.Operators = others
	w.governs++
}

// reviveRule checks that the status warns if too few approvers of a key are left, and adds the others again.
// approvals.md: "If too few approvers remain, the key is locked until you add them back."
func (w *world) reviveRule(name string) {
	r := w.rules[name]
	if r == nil || len(w.present(r)) >= r.needed {
		return
	}
	w.settle()
	w.requireWarning(api.TopicRule, "too few approvers of "+name+" are left")
	absent := those(r.approvers, func(p *person) bool { return !slices.Contains(w.cluster.Operators, p) })
	w.say("  %v become operators again", names(absent))
	var request api.GovernRequest
	for _, p := range absent {
		request.Add = append(request.Add, api.OperatorKey{Name: p.Name, Public: p.Public().Public})
	}
	w.denyLeftovers()
	w.approve(w.openGovern(w.operator(), request).ID, w.enoughOperators())
	w.cluster.Operators = slices.Concat(w.cluster.Operators, absent)
	w.governs++
	for _, p := range absent { // members may have changed while they were away
		w.execute(process{caller: w.somewhere(p)}, refreshMembers)
	}
}

// compareClients checks that removed clients are refused by a settled cluster.
func (w *world) compareClients() {
	for _, name := range clientNames {
		if c := w.somewhere(w.people[name]); w.clients[name] == nil {
			keysStop.require(w.once(c, [16]byte{}, api.Random, api.RandomQuery{Bytes: 1}, nil) != nil, "%v is served", c)
		}
	}
	if w.transit && slices.ContainsFunc(w.members, (*member).hasPort) {
		w.compareBearers()
	}
}
