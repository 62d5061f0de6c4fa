package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

const hour = 60 * 60 * 1000

func (l *lab) rotateDue(name string) *fsm.KeyRotateDue {
	return &fsm.KeyRotateDue{Rotate: fsm.KeyRotate{Name: name, Material: l.material(l.nodes[0])}}
}

func (l *lab) wantDue(want int) {
	l.t.Helper()
	got := 0
	for range l.machine.State().DueRotations(l.now) {
		got++
	}
	if got != want {
		l.t.Errorf("%d keys are due, want %d", got, want)
	}
}

func TestAScheduleRotatesOnce(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	create := l.keyCreate("k")
	create.RotateEvery = 2 * hour
	l.self(a, create)
	l.now += hour
	l.self(a, &fsm.KeyRotate{Name: "k", Material: l.material(a)}) // the period begins again
	l.now += hour
	l.wantDue(0)
	l.refused(fsm.WrongState, a, a, l.rotateDue("k"))
	l.now += 100 * hour
	l.wantDue(1)
	l.refused(fsm.NotAllowed, l.alice, a, l.rotateDue("k"))
	if r := l.self(a, l.rotateDue("k")); r.Value.Number != 3 {
		t.Errorf("version %d", r.Value.Number)
	}
	l.refused(fsm.WrongState, a, a, l.rotateDue("k"))
	l.wantDue(0)
	l.self(a, &fsm.KeySchedule{Name: "k"})
	l.now += 100 * hour
	l.wantDue(0)
	l.refused(fsm.WrongState, a, a, l.rotateDue("k"))
}

func TestAScheduleLeavesADisabledKeyAlone(t *testing.T) {
	l := ready(t, 1)
	a, key := l.nodes[0], l.createKey("k")
	l.now += hour
	l.self(a, &fsm.KeySchedule{Name: "k", Every: hour}) // it counts from the newest version
	l.wantDue(1)
	l.self(a, &fsm.KeyState{Name: "k", Disable: true})
	l.wantDue(0)
	l.refused(fsm.WrongState, a, a, l.rotateDue("k"))
	l.self(a, &fsm.KeyDelete{Name: "k", After: 1})
	l.now++
	l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 1}}})
	if _, ok := l.machine.State().Schedule(key.ID); ok {
		t.Error("a destroyed key has a schedule")
	}
	l.refused(fsm.WrongState, a, a, &fsm.KeySchedule{Name: "k", Every: hour})
}

func TestSchedulesThatAreRefused(t *testing.T) {
	l := ready(t, 1)
	a, maker := l.nodes[0], newPerson("maker")
	l.must(l.alice, a, &fsm.ClientAdd{Name: "maker", Fingerprint: maker.fingerprint(), Role: fsm.RoleUser, Prefixes: []string{""}, Verbs: fsm.Create})
	create := l.keyCreate("k")
	create.RotateEvery = hour
	l.refused(fsm.NotAllowed, maker, a, create)
	l.createKey("k")
	for _, every := range []int64{-hour, hour - 1, fsm.MaxRotationInterval.Milliseconds() + 1} {
		l.refused(fsm.BadRequest, a, a, &fsm.KeySchedule{Name: "k", Every: every})
	}
}

func TestSchedulesPauseAfterARecovery(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	for name, every := range map[string]int64{"hourly": hour, "weekly": 168 * hour} {
		l.createKey(name)
		l.self(a, &fsm.KeySchedule{Name: name, Every: every})
	}
	l.now += 1000 * hour
	l.wantDue(2)
	l.self(a, l.recoverCommand(a, 2))
	l.wantDue(0)
	l.now += hour
	l.wantDue(1)
	l.now += 23 * hour
	l.wantDue(2)
}
