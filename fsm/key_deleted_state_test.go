package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestAKeyOutlivesItsNewestVersion(t *testing.T) {
	for version, keepsSchedule := range map[uint64]bool{10: false, 11: true} {
		l := readyAt(t, version, 1)
		a, key := l.nodes[0], l.createKey("k")
		rotate := &fsm.KeyRotate{Name: "k", Material: l.material(a)}
		l.self(a, &fsm.KeySchedule{Name: "k", Every: hour})
		l.self(a, rotate)
		l.self(a, &fsm.KeyDelete{Name: "k", Version: 2, After: 1})
		l.now += hour
		l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 2}}})
		if _, ok := l.machine.State().Schedule(key.ID); ok != keepsSchedule {
			t.Errorf("at command version %d the key keeps its schedule: %t", version, ok)
		}
		if version == 10 {
			l.refused(fsm.WrongState, a, a, rotate)
			l.self(a, &fsm.VersionRaise{Version: 11})
			l.self(a, &fsm.KeySchedule{Name: "k", Every: hour})
		}
		l.wantDue(0)
		if n := l.self(a, rotate).Value.Number; n != 3 {
			t.Errorf("the new version is %d", n)
		}
		l.now += hour
		l.wantDue(1)
		l.self(a, &fsm.KeyDelete{Name: "k", After: 1})
		l.refused(fsm.WrongState, a, a, rotate)
		l.now++
		l.self(a, &fsm.Destroy{Items: []fsm.VersionRef{{Key: key.ID, N: 3}, {Key: key.ID, N: 1}}})
		if _, ok := l.machine.State().Schedule(key.ID); ok {
			t.Error("a destroyed key has a schedule")
		}
	}
}
