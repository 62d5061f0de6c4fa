package fsm_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) policyChange(policy fsm.Policy, ends bool) *fsm.CeremonyRequest {
	o := l.open(fsm.CeremonyOperatorChange, l.nodes[0])
	o.Proposal = &fsm.Proposal{Operators: operators(l.alice, l.bob), Approvals: 2, Policy: policy, EndsDualControl: ends}
	return o
}

func (l *lab) change(p *fsm.Permit) *fsm.CeremonyRequest {
	o := l.open(fsm.CeremonyPermit, l.nodes[0])
	o.Permit = p
	return o
}

func (l *lab) lacks(who person, body fsm.Body) *fsm.Permit {
	return fsm.MissingPermit(l.machine.State(), l.as(who, l.nodes[0], body))
}

func appLimit(count, seconds uint64, hours *fsm.UseHours) *fsm.ClientLimit {
	return &fsm.ClientLimit{Fingerprint: newPerson("app").fingerprint(), Limit: fsm.UseLimit{Keys: "*", Count: count, Seconds: seconds, Hours: hours}}
}

func nights(days uint8, from, until uint16, zone string) *fsm.UseHours {
	return &fsm.UseHours{Days: days, From: from * 60, Until: until * 60, Zone: zone}
}

// underDualControl has the key k, and the client app with a limit.
func underDualControl(t *testing.T) *lab {
	l := ready(t, 1)
	l.createKey("k")
	l.must(l.alice, l.nodes[0], &fsm.ClientAdd{
		Name: "app", Fingerprint: newPerson("app").fingerprint(), Role: fsm.RoleUser, Prefixes: []string{"k"}, Verbs: fsm.Sign | fsm.Manage,
	})
	l.must(l.alice, l.nodes[0], appLimit(5, 60, nights(3, 22, 6, "UTC")))
	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false))
	return l
}

func TestDualControlGuardsWhatGivesOrDestroys(t *testing.T) {
	app, week := newPerson("app").fingerprint(), fsm.DefaultDeleteWait.Milliseconds()
	for name, c := range map[string]struct {
		body    fsm.Body
		guarded bool
	}{
		"auditor":         {&fsm.ClientAdd{Name: "new", Fingerprint: newPerson("new").fingerprint(), Role: fsm.RoleAuditor}, true},
		"another verb":    {&fsm.ClientSet{Fingerprint: app, AddVerbs: fsm.Decrypt}, true},
		"wider prefix":    {&fsm.ClientSet{Fingerprint: app, Prefixes: []string{""}}, true},
		"set, no limit":   {&fsm.ClientSet{Fingerprint: app, Limits: []fsm.UseLimit{{Keys: "*"}}}, true},
		"no limit":        {appLimit(0, 0, nil), true},
		"more uses":       {appLimit(6, 60, nights(3, 22, 6, "UTC")), true},
		"another period":  {appLimit(5, 61, nights(3, 22, 6, "UTC")), true},
		"no count":        {appLimit(0, 0, nights(3, 22, 6, "UTC")), true},
		"no hours":        {appLimit(5, 60, nil), true},
		"another morning": {appLimit(5, 60, nights(1, 1, 2, "UTC")), true},
		"another zone":    {appLimit(5, 60, nights(3, 22, 6, "Asia/Tokyo")), true},
		"sooner deletion": {&fsm.KeyDelete{Name: "k", After: week - 1}, true},
		"with a reason":   {&fsm.KeyReasoned{Reason: "old", Delete: &fsm.KeyDelete{Name: "k", After: 1}}, true},
		"deletion":        {&fsm.KeyDelete{Name: "k", After: week}, true},
		"policy's wait":   {&fsm.KeyDelete{Name: "k"}, true},
		"fewer rights":    {&fsm.ClientSet{Fingerprint: app, Prefixes: []string{"k/x"}, RemoveVerbs: fsm.Sign}, false},
		"tighter limit":   {appLimit(4, 60, nights(2, 1, 2, "UTC")), false},
		"further limit":   {&fsm.ClientLimit{Fingerprint: app, Limit: fsm.UseLimit{Keys: "k", Count: 99, Seconds: 1}}, false},
		"removal":         {&fsm.ClientRemove{Fingerprint: app}, false},
		"disabling":       {&fsm.KeyState{Name: "k", Disable: true}, false},
	} {
		t.Run(name, func(t *testing.T) {
			l := underDualControl(t)
			a := l.nodes[0]
			if !c.guarded {
				l.must(l.alice, a, c.body)
				return
			}
			o := l.signedBy(l.change(l.lacks(l.alice, c.body)), l.alice)
			l.refused(fsm.Unapproved, l.alice, a, c.body)
			l.approve(o, l.bob)
			l.refused(fsm.Unapproved, l.bob, a, c.body)
			if l.must(l.alice, a, c.body); l.row(o).Outcome != fsm.OutcomeSuccess {
				t.Errorf("the approval is not used up: %q", l.row(o).Outcome)
			}
		})
	}
}

func TestAPermitIsForOneChangeOnce(t *testing.T) {
	l := underDualControl(t)
	a := l.nodes[0]
	token := func(secret, name string, lasts time.Duration) fsm.Body {
		return &fsm.TokenCreate{Fingerprint: newPerson(secret).fingerprint(), Name: name, Expires: l.now + lasts.Milliseconds()}
	}
	l.signedBy(l.change(l.lacks(l.alice, token("one", "d", time.Hour))), l.alice, l.bob)
	l.refused(fsm.Unapproved, l.alice, a, token("one", "d", 2*time.Hour))
	l.refused(fsm.Unapproved, l.alice, a, token("one", "e", time.Hour))
	l.must(l.alice, a, token("two", "d", time.Hour))
	l.refused(fsm.Unapproved, l.alice, a, token("three", "d", time.Hour))

	lift := appLimit(0, 0, nil)
	l.signedBy(l.change(l.lacks(l.alice, lift)), l.alice, l.bob)
	l.must(l.bob, a, appLimit(1, 60, nights(3, 22, 6, "UTC")))
	l.refused(fsm.Unapproved, l.alice, a, lift) // the client is not as the operators saw it

	soon := &fsm.KeyDelete{Name: "k", After: 1}
	l.refused(fsm.Unapproved, a, a, soon)
	l.signedBy(l.change(l.lacks(newPerson("app"), soon)), l.alice, l.bob)
	l.now += 2 * time.Hour.Milliseconds()
	l.refused(fsm.Unapproved, newPerson("app"), a, soon)
}

func TestDualControlBeginsAndEnds(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("k")
	l.must(l.alice, a, &fsm.TokenCreate{Fingerprint: newPerson("d").fingerprint(), Name: "d", Expires: l.now + 60_000})
	l.must(l.alice, a, &fsm.KeyDelete{Name: "k", After: 60_000})
	began := l.now
	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false))
	state := l.machine.State()
	if v, _ := state.Version(key.ID, 1); v.DeleteAfter < began+fsm.DefaultDeleteWait.Milliseconds() || state.Count(fsm.TableTokens) != 0 {
		t.Errorf("%d tokens are left, and the deletion is due in %d ms", state.Count(fsm.TableTokens), v.DeleteAfter-began)
	}
	l.refused(fsm.BadRequest, a, a, l.openCommand(l.policyChange(fsm.Policy{}, false), a))
	l.signedBy(l.policyChange(fsm.Policy{}, true), l.alice, l.bob)
	l.must(l.alice, a, &fsm.TokenCreate{Fingerprint: newPerson("d").fingerprint(), Name: "d", Expires: l.now + 60_000})

	old := readyAt(t, 7, 1)
	old.refused(fsm.BadRequest, a, a, old.openCommand(old.policyChange(fsm.Policy{DualControl: true}, false), a))
	old.refused(fsm.UnknownKind, a, a, &fsm.Init{Policy: fsm.Policy{DualControl: true}})
}

func TestChangesHaveRoomOfTheirOwn(t *testing.T) {
	l := underDualControl(t)
	a := l.nodes[0]
	token := func(by person, n int) *fsm.CeremonyRequest {
		return l.change(&fsm.Permit{By: by.fingerprint(), Token: &fsm.TokenTerms{Name: fmt.Sprint("t", n), Seconds: 60}})
	}
	for n := range fsm.MaxOpenPermitsPerCaller {
		l.signedBy(token(l.bob, n))
	}
	l.refused(fsm.Exists, a, a, l.openCommand(token(l.bob, 0), a))
	l.refused(fsm.TooMany, a, a, l.openCommand(token(l.bob, 99), a))
	l.refused(fsm.NotAllowed, a, a, l.openCommand(token(newPerson("app"), 0), a))
	waiting := l.signedBy(token(l.alice, 0))
	l.signedBy(l.ruleChange("k", 1, l.alice))
	if l.signedBy(l.policyChange(fsm.Policy{DualControl: true}, false), l.alice, l.bob); l.row(waiting).Outcome != fsm.OutcomeVoid {
		t.Errorf("after a govern ceremony: %q", l.row(waiting).Outcome)
	}
}

func TestOnlyItsNodeUsesAPermitForADevice(t *testing.T) {
	l := underDualControl(t)
	a := l.nodes[0]
	used := l.approveWipe()
	l.refused(fsm.NotAllowed, l.alice, a, used)
	l.self(a, used)
	l.refused(fsm.WrongState, a, a, used)
}

func TestRecordsOfAChangeSayWhatItIs(t *testing.T) {
	l := underDualControl(t)
	more := &fsm.ClientSet{Fingerprint: newPerson("app").fingerprint(), AddPrefixes: []string{"db/"}}
	records := l.recordsOf(func() { l.signedBy(l.change(l.lacks(l.alice, more))) })
	for name, want := range map[string]string{"client": "app", "prefix": "db/* k*", "former_prefix": "k*", "asker": "alice:" + l.alice.fingerprint().String()} {
		if got := strings.Join(valuesOf(records, "ceremony open", name), " "); got != want {
			t.Errorf("%s=%q, want %q", name, got, want)
		}
	}
}

// permitWipe approves a wipe of the first node's device, which then uses the approval.
func (l *lab) permitWipe() { l.self(l.nodes[0], l.approveWipe()) }

func (l *lab) approveWipe() *fsm.PermitUsed {
	a := l.nodes[0]
	order := fsm.DeviceStatement{Node: a.id, DeviceKind: "soft", DeviceSerial: "1", Act: fsm.ActWipe}
	o := l.signedBy(l.change(order.Permit(l.alice.fingerprint())), l.alice, l.bob)
	return &fsm.PermitUsed{Ceremony: o.Ceremony}
}
