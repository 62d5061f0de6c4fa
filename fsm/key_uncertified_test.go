package fsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestUncertifiedKeys(t *testing.T) {
	l := ready(t, 1)
	a := l.nodes[0]
	l.createKey("k")
	l.createKey("plain")
	step := func(command fsm.Body, want string) {
		t.Helper()
		l.self(a, command)
		for _, view := range []*fsm.View{l.machine.State(), l.reloadSnapshot()} {
			got := ""
			for key := range view.UncertifiedKeys() {
				got += key.Name
			}
			if got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		}
	}
	step(l.certify("k", 1, "first"), "")
	step(&fsm.KeyRotate{Name: "plain", Material: l.material(a)}, "")
	step(&fsm.KeyRotate{Name: "k", Material: l.material(a)}, "k")
	for _, n := range []uint64{1, 2} {
		step(&fsm.KeyState{Name: "k", Version: n, Disable: true}, "")
		step(&fsm.KeyState{Name: "k", Version: n}, "k")
	}
	step(l.certify("k", 2, "second"), "")
	step(l.certify("k", 2), "k")
	step(l.certify("k", 1), "")
}
