package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestOnlyAnOperatorsStepIsProtective(t *testing.T) {
	l := ready(t, 1)
	a, app := l.nodes[0], newPerson("app")
	l.must(l.alice, a, &fsm.ClientAdd{
		Name: "app", Fingerprint: app.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Manage,
	})
	for _, body := range []fsm.Body{&fsm.KeyUndelete{}, &fsm.MemberRemove{}, &fsm.CeremonyDeny{}} {
		by := func(who person) bool { return fsm.IsProtective(l.machine.State(), l.as(who, a, body)) }
		if !by(l.alice) || by(a) || by(app) {
			t.Errorf("%T of an operator: %v, of a member: %v, of a client: %v", body, by(l.alice), by(a), by(app))
		}
	}
	if fsm.IsProtective(l.machine.State(), l.as(l.alice, a, &fsm.MemberRemove{AcceptLoss: true})) {
		t.Error("a removal that accepts a loss is protective")
	}
}
