package fsm_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

// acceptWhatCarolLeft lets Carol add a client, removes her, and accepts the client.
func (l *lab) acceptWhatCarolLeft() {
	l.t.Helper()
	carol, job := newPerson("carol"), newPerson("job")
	l.govern(1, l.alice, l.bob, carol)
	l.must(carol, l.nodes[0], &fsm.ClientAdd{Name: "job", Fingerprint: job.fingerprint(), Role: fsm.RoleAuditor})
	l.govern(1, l.alice, l.bob)
	l.must(l.alice, l.nodes[0], &fsm.Accept{Client: job.fingerprint()})
}

func (l *lab) tokenBy(operator person, name string) {
	l.t.Helper()
	l.must(operator, l.nodes[0], &fsm.TokenCreate{Fingerprint: newPerson(name).fingerprint(), Name: name, Expires: l.now + 60_000})
}

func TestARemovalEndsTheOperatorsTokens(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version <= fsm.CommandVersion; version++ {
		if version == fsm.MinCommandVersion(fsm.KindAccept) {
			l.tokenBy(l.bob, "older")
		}
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	l.tokenBy(l.bob, "bobs")
	l.tokenBy(l.alice, "alices")
	l.govern(1, l.alice)
	var left []string
	for token := range l.machine.State().Tokens() {
		author, _ := token.Made.Operator()
		left = append(left, token.Name+" by "+author.Name)
	}
	if slices.Sort(left); !slices.Equal(left, []string{"alices by alice", "older by "}) {
		t.Errorf("tokens after Bob's removal: %q", left)
	}
	b := l.join("node-b")
	if m, _ := l.machine.State().Member(b.id); m.Invited == nil || m.Invited.By.Name != "alice" {
		t.Errorf("the new member was invited by %+v", m.Invited)
	}
}

func TestWhatAFormerOperatorLeftIsAcceptedByAnother(t *testing.T) {
	l := ready(t, 1)
	a, carol, app := l.nodes[0], newPerson("carol"), newPerson("app")
	key := l.createKey("k")
	l.govern(1, l.alice, l.bob, carol)
	l.must(carol, a, &fsm.ClientAdd{Name: "app", Fingerprint: app.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Manage})
	l.must(l.alice, a, &fsm.ClientSet{Fingerprint: app.fingerprint(), AddVerbs: fsm.Sign})
	l.must(carol, a, &fsm.KeyDelete{Name: "k"})
	check := func(when string, want ...bool) {
		t.Helper()
		view := l.machine.State()
		c, _ := view.Client(app.fingerprint())
		v, _ := view.Version(key.ID, 1)
		got := []bool{view.ByFormerOperator(c.Acts.Added), view.ByFormerOperator(c.Acts.Granted), view.ByFormerOperator(v.Deleted)}
		if !slices.Equal(got, want) {
			t.Fatalf("%s: added, granted, deleted by a former operator: %v, want %v", when, got, want)
		}
		if c.Acts.Added.By.Name != "carol" || c.Acts.Granted.By.Name != "alice" {
			t.Fatalf("%s: added by %+v, granted by %+v", when, c.Acts.Added, c.Acts.Granted)
		}
	}
	accepts := []*fsm.Accept{{Client: app.fingerprint()}, {Key: "k"}}
	for _, accept := range accepts {
		l.refused(fsm.WrongState, l.bob, a, accept)
	}
	l.govern(1, l.alice, l.bob)
	check("after Carol's removal", true, false, true)
	l.refused(fsm.BadRequest, l.bob, a, &fsm.Accept{Client: app.fingerprint(), Key: "k"})
	for _, accept := range accepts {
		l.refused(fsm.NotAllowed, app, a, accept)
		l.must(l.bob, a, accept)
	}
	check("after Bob accepted them", false, false, false)
	l.govern(1, l.alice)
	check("after Bob's removal", true, false, true)
	l.must(app, a, &fsm.KeyUndelete{Name: "k"})
	check("after the deletion was taken back", true, false, false)
	l.must(app, a, &fsm.KeyDelete{Name: "k"})
	check("after a client's deletion", true, false, false)
}
