package fsm_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func marked(mark string, version uint64, disable bool) *fsm.KeyMarkedState {
	return &fsm.KeyMarkedState{Change: fsm.KeyState{Name: "k", Version: version, Disable: disable}, Mark: mark}
}

// marks returns the states of the versions of key k, each with its mark.
func (l *lab) marks() string {
	key, _ := l.machine.State().Key("k")
	var all []string
	for v := range l.machine.State().Versions(key.ID) {
		all = append(all, strings.TrimSpace(v.State.String()+" "+v.Mark))
	}
	return strings.Join(all, ", ")
}

func TestAMarkEnablesOnlyWhatItDisabled(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)})
	for i, step := range []struct {
		body fsm.Body
		want string
	}{
		{marked("x", 1, true), "disabled x, enabled"},
		{marked("x", 1, true), "disabled x, enabled"},
		{marked("y", 1, false), "disabled x, enabled"},
		{marked("y", 2, true), "disabled x, disabled y"},
		{marked("x", 0, false), "enabled, disabled y"},
		{marked("x", 0, true), "disabled x, disabled"},
		{marked("y", 2, true), "disabled x, disabled"},
		{marked("y", 2, false), "disabled x, disabled"},
		{&fsm.KeyState{Name: "k"}, "enabled, enabled"},
		{marked("x", 0, true), "disabled x, disabled x"},
		{&fsm.KeyState{Name: "k", Version: 1, Disable: true}, "disabled, disabled x"},
		{&fsm.KeyState{Name: "k", Disable: true}, "disabled, disabled"},
		{marked("x", 0, false), "disabled, disabled"},
		{&fsm.KeyState{Name: "k"}, "enabled, enabled"},
		{marked("x", 0, true), "disabled x, disabled x"},
		{&fsm.KeyDelete{Name: "k", Version: 1}, "pending deletion, disabled x"},
		{&fsm.KeyUndelete{Name: "k", Version: 1}, "disabled, disabled x"},
	} {
		if l.must(l.alice, a, step.body); l.marks() != step.want {
			t.Fatalf("after step %d, %+v: %s, want %s", i, step.body, l.marks(), step.want)
		}
	}
	for _, mark := range []string{"", "x\n", strings.Repeat("x", fsm.MaxMarkLen+1)} {
		l.refused(fsm.BadRequest, l.alice, a, marked(mark, 1, false))
	}
	l.refused(fsm.NotFound, l.alice, a, marked("x", 3, false))
	l.refused(fsm.NotAllowed, newPerson("stranger"), a, marked("x", 2, false))
}

// The entries that are given up may have cleared the mark.
func TestANewIncarnationHasNoMarks(t *testing.T) {
	for _, restore := range []*fsm.RestoreTerms{nil, {}} {
		l := ready(t, 1)
		a := l.nodes[0]
		l.createKey("k")
		l.must(l.alice, a, marked("x", 1, true))
		l.self(a, l.recoverBy(fsm.RecoverStatement{Cluster: cluster, Incarnation: 2, Node: a.id, Restore: restore}, l.alice, l.bob))
		if got := l.marks(); got != "disabled" {
			t.Errorf("with the terms %v: %s", restore, got)
		}
	}
}

func TestARuleGuardsEnablingWithAMark(t *testing.T) {
	l := ruled(t)
	a := l.nodes[0]
	l.must(l.alice, a, marked("x", 0, true))
	l.must(l.alice, a, marked("y", 0, false)) // it enables nothing
	l.refused(fsm.Unapproved, l.alice, a, marked("x", 0, false))
	l.signedBy(l.useOf("k", fsm.ActionEnable, 0, nil), l.alice, l.bob)
	l.must(l.alice, a, marked("x", 0, false))
	l.must(l.alice, a, marked("x", 0, true))
	l.refused(fsm.Unapproved, l.alice, a, marked("x", 0, false)) // the approval is used up
}
