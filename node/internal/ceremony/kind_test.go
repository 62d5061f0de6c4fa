package ceremony

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestEveryKindHasItsRunner(t *testing.T) {
	for _, kind := range fsm.CeremonyKinds() {
		switch row, ok := kindSpecs[kind]; {
		case !ok:
			t.Errorf("%s has no row", kind)
		case row.step != nil && (row.listSteps == nil || row.progress == nil):
			t.Errorf("nodes act in %s, so it needs steps and progress", kind)
		case row.destination != 0 && (row.step == nil || row.openCommand == ""):
			t.Errorf("%s has recipients, so it needs run and command", kind)
		}
	}
}
