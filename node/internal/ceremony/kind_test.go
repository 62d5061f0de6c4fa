package ceremony

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestEveryKindHasItsRunner(t *testing.T) {
	for _, kind := range fsm.CeremonyKinds() {
		switch row, ok := kinds[kind]; {
		case !ok:
			t.Errorf("%s has no row", kind)
		case row.run != nil && (row.steps == nil || row.progress == nil):
			t.Errorf("nodes act in %s, so it needs steps and progress", kind)
		case row.receiver != 0 && (row.run == nil || row.command == ""):
			t.Errorf("%s has recipients, so it needs run and command", kind)
		}
	}
}
