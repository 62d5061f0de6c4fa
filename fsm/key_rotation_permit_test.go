package fsm_test

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func (l *lab) rotation() *fsm.KeyRotate {
	return &fsm.KeyRotate{Name: "k", Material: l.material(l.nodes[0])}
}

// permitOf returns the request for the permit that a command is missing.
func (l *lab) permitOf(who person, body fsm.Body) *fsm.CeremonyRequest {
	o := l.change(l.lacks(who, body))
	o.Rule = l.machine.State().Rule(o.KeyName()).Ref()
	return o
}

func (l *lab) addRotatingClient() person {
	app := newPerson("app")
	l.must(l.alice, l.nodes[0], &fsm.ClientAdd{
		Name: "app", Fingerprint: app.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{"k"}, Verbs: fsm.Rotate | fsm.Manage,
	})
	return app
}

func TestOnlyAnOperatorRotatesADisabledKey(t *testing.T) {
	l := ready(t, 1)
	a, app := l.nodes[0], l.addRotatingClient()
	l.createKey("k")
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Disable: true})
	l.refused(fsm.WrongState, app, a, l.rotation())
	l.refused(fsm.WrongState, a, a, l.rotation()) // the host program
	l.must(l.alice, a, l.rotation())
	l.must(app, a, l.rotation())
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Version: 3, Disable: true})
	l.must(app, a, l.rotation()) // version 2 is still enabled
}

func TestARuleGuardsRotationsAndSchedules(t *testing.T) {
	l := ready(t, 1)
	a, app, hour := l.nodes[0], l.addRotatingClient(), time.Hour.Milliseconds()
	l.createKey("k")
	l.must(app, a, &fsm.KeySchedule{Name: "k", Every: hour})
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.signedBy(l.ruleChange("k2", 2, l.alice, l.bob), l.alice)

	// The existing schedule goes on.
	l.must(app, a, &fsm.KeySchedule{Name: "k", Every: hour})
	l.now += 2 * hour
	l.self(a, l.rotateDue("k"))

	scheduled := l.keyCreate("k2")
	scheduled.RotateEvery = hour
	for _, c := range []struct {
		who  person
		body fsm.Body
	}{
		{app, l.rotation()}, {a, l.rotation()}, {l.alice, l.rotation()},
		{app, &fsm.KeySchedule{Name: "k", Every: 2 * hour}}, {l.alice, scheduled},
	} {
		o := l.signedBy(l.permitOf(c.who, c.body), l.alice)
		l.refused(fsm.Unapproved, c.who, a, c.body)
		l.approve(o, l.bob)
		l.refused(fsm.Unapproved, l.bob, a, c.body)
		l.refused(fsm.Unapproved, c.who, a, &fsm.KeySchedule{Name: "k", Every: 3 * hour})
		l.must(c.who, a, c.body)
		l.refused(fsm.Unapproved, c.who, a, l.rotation())
	}
	l.must(app, a, &fsm.KeySchedule{Name: "k"})

	foreign := l.permitOf(l.alice, l.rotation())
	foreign.Permit.By = newPerson("stranger").fingerprint()
	l.refused(fsm.NotAllowed, a, a, l.openCommand(foreign, a))
}

func TestWhoDeletesAloneUnderDualControl(t *testing.T) {
	l := underDualControl(t)
	a, deletion := l.nodes[0], &fsm.KeyDelete{Name: "k"}
	l.refused(fsm.Unapproved, l.alice, a, deletion)
	if got := l.lacks(l.alice, deletion).String(); got != "delete key k" {
		t.Errorf("the permit is to %s", got)
	}
	for _, who := range []person{newPerson("app"), a} {
		l.must(who, a, deletion)
		l.must(l.alice, a, &fsm.KeyUndelete{Name: "k"})
	}
}

// The log of a released cluster has these commands without permits. A node learns from MissingPermit to refuse them.
func TestVersion14NeedsNoKeyPermits(t *testing.T) {
	l, a := labAtVersion(t, fsm.KeyPermitsSince-1)
	l.report(a, "node-a-device")
	l.createDKEK(1)
	app := l.addRotatingClient()
	l.createKey("k")
	l.createKey("k2")
	l.signedBy(l.ruleChange("k", 2, l.alice, l.bob), l.alice)
	l.openApproved(l.policyChange(fsm.Policy{DualControl: true}, false))
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Disable: true})
	for _, body := range []fsm.Body{
		l.rotation(), &fsm.KeySchedule{Name: "k", Every: time.Hour.Milliseconds()}, &fsm.KeyDelete{Name: "k2"},
	} {
		l.refused(fsm.BadRequest, a, a, l.openCommand(l.permitOf(l.alice, body), a))
		l.must(l.alice, a, body)
	}
	l.must(l.alice, a, &fsm.KeyState{Name: "k", Disable: true})
	l.must(app, a, l.rotation())
}
