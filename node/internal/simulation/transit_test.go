package simulation_test

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// The bearers are the clients without a key. After a removal, the same token or binding is added again.
var (
	byToken, byLogin = &person{Name: "token"}, &person{Name: "login"}
	bearers          = []*person{byToken, byLogin}
)

const theToken = api.ClientTokenPrefix + "of-the-simulation"

// A grant is what operators were told about a bearer.
type grant struct {
	session     time.Duration // how long a login's sessions last
	fingerprint string
	added       time.Time // or shortened: earlier sessions have ended
	ends        *time.Time
	issuer      *testissuer.Issuer // of a login whose key was changed
}

// A loginSession is the result of the last login, and what it depends on.
type loginSession struct {
	token       string
	began       time.Time
	signer      dkek.Fingerprint
	incarnation uint64
	certain     bool // its node had the newest state
}

func transitActions() []action {
	return []action{
		{"grant the token", 2, func(w *world) { w.grantBearer(byToken, false) }},
		{"grant the login", 2, func(w *world) { w.grantBearer(byLogin, false) }},
		{"create at the port", 2, (*world).createAtPort},
		{"use at the port", 9, func(w *world) { w.useAtPort(pick(w, bearers), pick(w, w.inState(api.VersionEnabled))) }},
		{"grant under dual control", 1, func(w *world) {
			w.settle()
			need(len(w.inState(api.VersionPending)) == 0)
			w.setDualControl(true)
			w.grantBearer(pick(w, bearers), true)
			w.setDualControl(false)
		}},
		{"remove a bearer", 1, func(w *world) {
			p := w.anyBearer()
			if w.removeClient(w.operator(), p.Name); w.oneIn(2) {
				w.grantBearer(p, false)
			}
			w.compareBearers()
		}},
		{"change the login's key", 2, (*world).changeLogin},
		{"shorten the sessions for a moment", 1, (*world).shortenSessions},
		{"add a client with a computed name", 1, (*world).addComputedName},
		{"limit a bearer", 1, func(w *world) {
			p, v := w.anyBearer(), pick(w, w.inState(api.VersionEnabled))
			w.limitClient(p.Name)
			w.settle()
			time.Sleep(countsMeet)
			for range 3 {
				w.useAtPort(p, v)
			}
		}},
		{"name a bearer", 1, func(w *world) {
			p, v := w.anyBearer(), pick(w, w.inState(api.VersionEnabled))
			s := w.settings[v.name]
			s.named, s.bearer = []*person{w.cluster.Operators[0]}, w.grants[p].fingerprint
			w.setKey(v.name, s)
			w.useAtPort(p, v)
		}},
		{"let a bearer end at a node that is cut off", 1, func(w *world) {
			w.settle()
			c := w.somewhere(w.anyBearer())
			ends := w.grants[c.person].ends
			need(ends != nil && w.enter(c))
			w.fault("%v is cut off until the end of %s", c.at, c.Name)
			w.links(c.at, w.cluster.Network.Partition)
			w.jump(ends.Sub(w.now()).Round(time.Second))
			keysStop.require(w.onceAtPort(c, api.WhoAmI, nil, nil) != nil, "%v is served after its end", c)
		}},
	}
}

func drawsTransit(seed uint64) bool { return seed%4 == 2 || seed%8 == 7 }

// withTransit is withPlans for tokens and logins.
func (s script) withTransit() script {
	if s.setup.transit = drawsTransit(s.seed); !s.setup.transit {
		return s
	}
	r, all := rand.New(rand.NewPCG(s.seed, 2)), transitActions()
	urn := urnOf(all)
	for _, name := range []string{"back up", "restore", "set a rule", "cut a node off", "let hours or days pass"} {
		urn = append(urn, actionNamed(name))
	}
	s.steps = slices.Clone(s.steps)
	for i := range s.steps {
		if i < 3 {
			s.steps[i].action = all[i]
		} else if r.IntN(2) == 0 {
			s.steps[i].action = urn[r.IntN(len(urn))]
		}
	}
	return s
}

func (w *world) anyBearer() *person {
	return pick(w, those(bearers, func(p *person) bool { return w.clients[p.Name] != nil }))
}

// grantBearer adds a bearer, or moves its end. access.md: "Under dual control a later expiry needs approvals, and an
// earlier one does not."
func (w *world) grantBearer(p *person, dual bool) {
	c, life := w.operator(), pick(w, []time.Duration{0, time.Second, 10 * time.Minute, day, 90 * day})
	w.say("%v grants %s for %v", c, p.Name, life)
	g, began, change := w.grants[p], w.now(), api.ClientChange{}
	add := api.ClientAddRequest{Name: p.Name, Auth: api.ClientAuth(p.Name), Role: api.User,
		Prefixes: []string{"transit/"}, Verbs: api.Verbs(), ValidForSeconds: int64(life.Seconds())}
	if p == byToken {
		add.Fingerprint, add.Revive = fsm.TokenFingerprint(c.at.Cluster(), theToken).String(), true // it is used again
	} else {
		add.Login = &api.LoginBinding{Issuer: testissuer.Name, Audience: testissuer.Audience,
			Claims: map[string]string{"sub": p.Name}, Keys: [][]byte{w.issuer.SPKI()}}
	}
	isNew := w.clients[p.Name] == nil
	if l := add.Login; isNew && l != nil {
		if g.session = 15 * time.Minute; life != day {
			l.Claims, l.ClaimPatterns = nil, map[string][]string{"sub": {"another", p.Name[:3] + "*"}}
			l.SessionSeconds, g.session = 7200, 2*time.Hour
			if life != 0 {
				l.Keys, l.DiscoveryURL = nil, testissuer.Name
			}
		}
	}
	ask := func(expected ...api.Code) *api.Error {
		if isNew {
			return w.ask(c, api.ClientAdd, add, &change.After, expected...)
		}
		set := api.ClientSetRequest{Client: p.Name, ValidForSeconds: add.ValidForSeconds, Forever: life == 0}
		return w.ask(c, api.ClientSet, set, &change, expected...)
	}
	if dual && (isNew || g.ends != nil && (life == 0 || began.Add(life).After(*g.ends))) {
		for _, approver := range w.enoughOperators() {
			refusal := ask(api.CodeUnapproved)
			approvals.require(refusal != nil, "%s gets more time before %s has approved", p.Name, approver.Name)
			w.approve(refusal.Pending.Ceremony, []*person{approver})
		}
	}
	need(ask() == nil)
	if g.fingerprint, g.ends = change.After.Fingerprint, change.After.EndsAt; isNew {
		g.added, g.issuer, w.clients[p.Name] = w.now(), nil, &limits{}
	}
	w.grants[p] = g
	keysStop.require(life == 0 && g.ends == nil || g.ends != nil && !g.ends.Before(began.Add(life)) &&
		!g.ends.After(w.now().Add(life)), "%s ends at %v", p.Name, g.ends)
	time.Sleep(time.Second)
}

// changeLogin pins another key. The former one logs in no more, and the sessions and limits stay.
func (w *world) changeLogin() {
	need(w.clients[byLogin.Name] != nil)
	w.compareBearers() // for a session
	c, g, next := w.operator(), w.grants[byLogin], testissuer.New("EdDSA")
	w.say("%v changes the login's key", c)
	set := api.ClientSetRequest{Client: byLogin.Name, Login: &api.LoginChange{Keys: [][]byte{next.SPKI()}}}
	need(w.ask(c, api.ClientSet, set, nil) == nil)
	former, claims := cmp.Or(g.issuer, w.issuer), testissuer.ClaimsOf(byLogin.Name)
	g.issuer, claims["exp"] = next, w.now().Add(time.Hour).Unix()
	w.grants[byLogin] = g
	w.servedIf(false, w.somewhere(byLogin), loginRoute, former.Sign(claims), new(string))
	w.compareBearers()
}

// shortenSessions ends the sessions. The former length does not bring them back.
func (w *world) shortenSessions() {
	need(w.clients[byLogin.Name] != nil)
	w.compareBearers() // for a session
	c, g := w.operator(), w.grants[byLogin]
	w.say("%v shortens the login's sessions, and sets the length back", c)
	for _, seconds := range []int64{fsm.MinSessionSeconds, int64(g.session.Seconds())} {
		w.ask(c, api.ClientSet, api.ClientSetRequest{Client: byLogin.Name, Login: &api.LoginChange{SessionSeconds: &seconds}}, nil)
	}
	g.added = w.now()
	w.grants[byLogin] = g
	virtualtime.Sleep(time.Second)
	w.compareBearers()
}

// addComputedName tries a name that older nodes cannot store.
func (w *world) addComputedName() {
	w.settle()
	c, name := w.operator(), "flux-system_controller.v2"
	w.say("%v adds the client %s", c, name)
	add := api.ClientAddRequest{Name: name, Auth: api.ClientAuth(byToken.Name), Role: api.User, Prefixes: []string{"transit/"},
		Verbs: api.Verbs(), Fingerprint: fsm.TokenFingerprint(c.at.Cluster(), theToken+name).String(), Revive: true}
	need(w.ask(c, api.ClientAdd, add, nil) == nil)
	w.removeClient(c, name)
}

// passed reports whether a time has come. If it could come during the next requests, the clocks jump past it.
func (w *world) passed(t time.Time) bool {
	if left := t.Sub(w.now()); left > 0 && left < 2*patience {
		w.jump(2 * patience)
	}
	return !t.After(w.now())
}

func (w *world) valid(p *person) bool {
	return w.clients[p.Name] != nil && (w.grants[p].ends == nil || !w.passed(*w.grants[p].ends))
}

// servedIf checks that a request gets a result if the caller is allowed, and otherwise status 403.
func (w *world) servedIf(allowed bool, c caller, route string, request, answer any) bool {
	if !allowed {
		w.settle() // until then, a node may not know the cause
	}
	refusal := w.ask(c, route, request, answer, api.CodeForbidden, api.CodeExpired)
	rights.require(!allowed || refusal == nil, "%v, %s: %v", c, route, refusal)
	keysStop.require(allowed || refusal != nil, "%v, %s: it is served", c, route)
	return allowed
}

// enter logs in, or shows the token, and reports whether the bearer is valid.
func (w *world) enter(c caller) bool {
	valid, claims := w.valid(c.person), testissuer.ClaimsOf(c.Name)
	if c.person == byToken {
		return w.servedIf(valid, c, api.WhoAmI, nil, nil)
	}
	claims["exp"] = w.now().Add(time.Hour).Unix()
	s := loginSession{signer: c.at.Fingerprint(), incarnation: w.newestView().Incarnation(),
		certain: c.at.View().Index() == w.newestView().Index() && !w.outage}
	if !w.servedIf(valid, c, loginRoute, cmp.Or(w.grants[byLogin].issuer, w.issuer).Sign(claims), &s.token) {
		return false
	}
	s.began = w.now()
	w.session = s
	return true
}

// compareBearers tries the token, the last session and a new login at one node.
func (w *world) compareBearers() {
	w.settle()
	c, s := w.somewhere(byLogin), w.session
	if s.certain {
		signed := slices.ContainsFunc(w.members, func(m *member) bool { return m.Fingerprint() == s.signer })
		lasts := w.valid(byLogin) && !w.passed(s.began.Add(w.grants[byLogin].session)) && w.valid(byLogin) // each may jump
		same := s.incarnation == w.newestView().Incarnation() && w.grants[byLogin].added.Before(s.began)
		w.servedIf(signed && lasts && same, c, api.WhoAmI, nil, nil)
	}
	w.enter(c)
	w.enter(caller{byToken, c.at})
}

func (w *world) useAtPort(p *person, v *version) {
	c, s := w.somewhere(p), w.settings[v.name]
	w.say("%v uses %v", c, v)
	if isAES(v.name) && v.ciphertext == nil {
		w.encrypt(w.operator(), v)
	}
	u, named := useOf(v), s.named == nil || p == byToken && s.bearer == w.grants[p].fingerprint
	if !w.enter(w.somewhere(p)) || !named {
		w.servedIf(false, c, u.route, u.request, u.answer)
		return
	}
	w.askApproved(c, v, u.route, u.request, u.answer, append(w.limited(c), w.unlessCertain(p)...)...)
	for range w.resultsAtPort {
		w.used(p, v, u)
	}
}

// unlessCertain returns the refusal of a session whose node had missed a removal of its client, or a restore.
func (w *world) unlessCertain(p *person) []api.Code {
	if p == byLogin && !w.session.certain {
		return []api.Code{api.CodeExpired}
	}
	return nil
}

func (w *world) createAtPort() {
	name := pick(w, those(w.keyNames(), func(name string) bool { return w.newest(name) == nil }))
	c, request := w.somewhere(pick(w, bearers)), api.KeyCreateRequest{Name: name}
	w.say("%v creates %s", c, name)
	if !w.enter(c) {
		w.servedIf(false, c, api.KeyCreate, request, nil)
		return
	}
	expected := w.unlessCertain(c.person)
	if w.restored || c.unlessMakes(name) != nil {
		expected = append(expected, api.CodeWrongState) // as in create
	}
	need(w.ask(c, api.KeyCreate, request, nil, expected...) == nil)
	w.repair() // the step must not end before the model has the key
	var key api.Key
	c.person, w.settings[name] = w.cluster.Operators[0], keySettings{defaultUsage: true}
	w.ask(c, api.KeyShow, api.KeyQuery{Key: name}, &key)
	w.made(c, key)
}
