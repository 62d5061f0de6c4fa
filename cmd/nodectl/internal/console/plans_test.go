package console

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestPlansWithEscrowChecksShowTheCommand(t *testing.T) {
	c := &cluster{app: &cli.App{}}
	for kind, want := range map[string]bool{"escrow": true, "retire": true, "backup": false} {
		view := c.newPlanView(&operator.Plan{ID: "5d1c", Steps: []operator.PlanStep{{Kind: "reshare"}, {Kind: kind}}})
		if got := view.Unsupported != nil && strings.HasSuffix(view.Unsupported.Hint, "nodectl approve 5d1c"); got != want {
			t.Errorf("a plan with the step %s has the refusal %+v", kind, view.Unsupported)
		}
	}
}
