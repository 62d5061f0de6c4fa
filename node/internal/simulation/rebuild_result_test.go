package simulation_test

import (
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// observe makes the model that of the backup, with the differences that repair-everything.md lists, and compares.
func (r *rebuilding) observe(w *world, _ bool) {
	w.repair()
	b := r.backup
	w.takeImported(b, slices.Concat(r.lost, r.From.WithoutKeys))
	w.policy, w.governs, w.governBegun = b.policy, 1, 1
	r.takeClients(w)
	for name, former := range b.rules {
		w.rules[name] = former.among(w.cluster.Operators)
	}
	for _, t := range b.thefts {
		t.reported = len(w.versions) > 0
	}
	d, _ := w.rekey()
	plansEnd.require(d.KCV == r.files.kcv && d.Escrow != nil, "the new cluster has %+v", d)
	w.keepEscrow(r.people, w.ceremony(d.Escrow.Ceremony))
	w.keepBackupsIn(r.people.folder)
	w.compareLimits()
	w.compareRules()
	r.compareRows(w)
	r.compareRecords(w)
	if w.comparePolicy(); hasDualControl(w.policy) {
		w.denyLeftovers()
		w.setDualControl(false)
	}
	w.settle()
	w.compareKeys(w.members[:1])
	w.compareClients()
}

// among returns the rule in a cluster with these operators. repair-everything.md: "the operator of the same name takes
// that place. If too few are left, all operators become approvers. The number of approvals stays".
func (r *rule) among(operators []*person) *rule {
	approvers := those(operators, func(p *person) bool { return slices.Contains(names(r.approvers), p.Name) })
	if len(approvers) < r.needed {
		approvers = slices.Clone(operators)
	}
	return &rule{r.needed, approvers, map[string]bool{}}
}

// users returns the clients that a node lists, without the approvers.
func (w *world) users() map[string]api.Client {
	list, byName := api.Clients{}, map[string]api.Client{}
	w.ask(w.operator(), api.ClientList, nil, &list)
	for _, c := range those(list.Clients, func(c api.Client) bool { return c.Role != api.Approver }) {
		byName[c.Name] = c
	}
	return byName
}

// takeClients omits the clients that have ended. One that ended while the plan ran may have come back.
func (r *rebuilding) takeClients(w *world) {
	for name, l := range r.backup.clients {
		if !slices.Contains(r.From.WithoutClients, name) {
			w.clients[name] = &limits{count: l.count, from: l.from, until: l.until}
		}
	}
	listed := w.users()
	for p, g := range w.grants {
		if _, back := listed[p.Name]; g.ends != nil && (g.ends.Before(r.began) || !back && g.ends.Before(w.now())) {
			delete(w.clients, p.Name)
		} else if back && p == byLogin { // a login that was changed comes back with another fingerprint
			g.fingerprint = listed[p.Name].Fingerprint
			w.grants[p] = g
		}
	}
}

func (w *world) compareLimits() {
	listed := w.users()
	has, want := slices.Sorted(maps.Keys(listed)), slices.Sorted(maps.Keys(w.clients))
	serviceStays.require(slices.Equal(has, want), "the clients are %v, and should be %v", has, want)
	for _, name := range want {
		serviceStays.require(w.clients[name].are(listed[name].Limits), "%s has the limits %+v, and should have %+v",
			name, listed[name].Limits, *w.clients[name])
	}
}

func (l *limits) are(shown []api.Limit) bool {
	if len(shown) != 1 {
		return len(shown) == 0 && !l.any()
	} else if h := shown[0].Hours; h != nil {
		return h.From == l.from.Format("15:04") && h.Until == l.until.Format("15:04")
	}
	return shown[0].Count == int64(l.count) && shown[0].PerSeconds == int64(day.Seconds())
}

func (w *world) compareRules() {
	list, shown := api.KeyRules{}, map[string]api.KeyRule{}
	w.ask(w.operator(), api.KeyRuleList, api.KeyRuleQuery{}, &list)
	for _, r := range list.Rules {
		shown[r.Key] = r
	}
	for _, name := range w.keyNames() {
		serviceStays.require(w.rules[name].is(shown[name]), "%s has the rule %+v, and should have %+v", name, shown[name], w.rules[name].wire())
	}
}

func hasDualControl(p api.Policy) bool { return p.DualControl != nil && *p.DualControl }

func (w *world) comparePolicy() {
	want, shown := w.policy, api.Policy{}
	if w.ask(w.operator(), api.PolicyShow, nil, &shown); !hasDualControl(want) {
		want.DualControl = nil
	}
	serviceStays.require(reflect.DeepEqual(shown, want), "the policy is %+v, and should be %+v", shown, want)
}

// compareRows compares with the backup itself what the model lacks, such as prefixes, and approvers who are clients.
func (r *rebuilding) compareRows(w *world) {
	former, now := r.backup.state(), w.newestView()
	terms := func(c *fsm.Client) fsm.Client {
		return fsm.Client{Name: c.Name, Role: c.Role, Prefixes: c.Prefixes, Verbs: c.Verbs, Auth: c.Auth, Login: c.Login, Ends: c.Ends}
	}
	for was := range former.Clients() {
		f := was.Fingerprint
		if was.Login != nil {
			f = was.Login.Fingerprint() // another one if the login was changed
		}
		if is, back := now.Client(f); w.clients[was.Name] != nil || was.Role == fsm.RoleApprover {
			serviceStays.require(back && reflect.DeepEqual(terms(is), terms(was)), "the client %+v is now %+v", was, is)
		}
	}
	for was := range former.NewestRules() {
		is := now.Rule(was.Name)
		clients := those(was.Rule.Clients, func(a fsm.Operator) bool { _, back := now.Client(a.Fingerprint()); return back })
		serviceStays.require(!was.RequiresApproval() || is.RequiresApproval() && is.Rule.Approvals == was.Rule.Approvals &&
			is.Rule.ExcludesAsker == was.Rule.ExcludesAsker && len(is.Rule.Clients) == len(clients),
			"the rule of %s was %v, and is %+v", was.Name, was.Rule, is)
	}
}

// resumeApplications lets clients use a key with their old credentials, and app once more than its limit allows.
func (w *world) resumeApplications() {
	v := pick(w, w.inState(api.VersionEnabled))
	time.Sleep(countsMeet)
	for _, p := range those(bearers, func(*person) bool { return w.transit }) {
		w.useAtPort(p, v)
	}
	need(w.clients["app"] != nil)
	for range w.clients["app"].count + 1 {
		w.use(w.somewhere(w.people["app"]), v)
	}
}
