package simulation_test

import (
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// observe checks the new cluster against the backup, and then makes the model that of the backup.
func (r *restoringAnew) observe(w *world, _ bool) {
	w.repair()
	b, restored := r.backup, w.newestView()
	r.requireMaterial(restored, r.base, true)
	r.compareRecords(w)

	w.enabled = true
	w.returnTo(b.model, b.at)
	w.dropLostVersions(restored)
	w.policy, w.governs, w.governBegun = b.policy, 0, 0
	for name, former := range b.rules {
		w.rules[name] = former.among(w.cluster.Operators)
	}
	w.acceptDisabledVersions(restored, []evidence{r.base})
	for _, t := range b.thefts {
		t.reported = true
	}
	d, _ := w.rekey()
	plansEnd.require(d.KCV == r.files.kcv && d.Escrow != nil, "the new cluster has %+v", d)
	w.keepEscrow(r.people, w.ceremony(d.Escrow.Ceremony))
	w.keepBackupsIn(r.people.folder)
	w.compareLimits()
	w.compareRules()
	r.compareRows(w)
	w.comparePolicy()
	w.checkDeletionsUnderLaterRules(nil /* the rules have lost their signatures */, b.at)

	w.denyLeftovers()
	w.setDualControl(false) // the other actions expect it off
	requireForeignSignatures(w.newestView(), b.state())
	requireForeignSignatures(b.state(), w.newestView())
	r.rekeyIfDue(w)
	w.settle()
	w.compareKeys(w.members[:1])
	w.compareClients()
}

// requireForeignSignatures checks that no operator set of other accepts a change that was signed in own, although the
// two clusters have mostly the same operator keys.
func requireForeignSignatures(own, other *fsm.View) {
	for change := range own.OperatorChanges(0) {
		for record := range other.OperatorChanges(0) {
			_, err := fsm.VerifyOperatorChange(record.Set, change)
			clustersDiffer.require(err != nil, "set %d of one cluster accepts change %d of the other",
				record.Number, change.Number)
		}
	}
}

// among returns the rule in a cluster with these operators. restore.md: "an operator takes the place of the approver
// with the same name". If too few are left, all operators become approvers.
func (r *rule) among(operators []*person) *rule {
	approvers := r.approversAmong(operators)
	if len(approvers) < r.needed {
		approvers = slices.Clone(operators)
	}
	return &rule{r.needed, approvers, map[string]bool{}}
}

func (r *rule) approversAmong(operators []*person) []*person {
	return those(operators, func(p *person) bool { return slices.Contains(names(r.approvers), p.Name) })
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
func (r *restoringAnew) compareRows(w *world) {
	former, now := r.backup.state(), w.newestView()
	terms := func(c *fsm.Client) fsm.Client {
		return fsm.Client{Name: c.Name, Role: c.Role, Prefixes: c.Prefixes, Verbs: c.Verbs, Auth: c.Auth, Login: c.Login, Ends: c.Ends}
	}
	for was := range former.Clients() {
		if is, back := now.Client(was.Fingerprint); w.clients[was.Name] != nil || was.Role == fsm.RoleApprover {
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
