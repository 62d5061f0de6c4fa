package backupcmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

func TestTheQuestionNamesLostMembersOnlyIfThereAreAny(t *testing.T) {
	t.Parallel()
	wants := []string{"incarnation 2", "incarnation 2; 1 member", "incarnation 2; 2 members"}
	for lost, want := range wants {
		statement := &fsm.RecoverStatement{Incarnation: 2, Lost: make([]dkek.NodeID, lost)}
		said := planExecutor{promptFormat: "incarnation %d"}.prompt(statement)
		if before, _, _ := strings.Cut(said, " will be removed"); before != want {
			t.Errorf("%d are lost: %s", lost, said)
		}
	}
}
