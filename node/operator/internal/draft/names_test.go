package draft

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

func TestAPlanWithWideNamesNeedsTheirVersion(t *testing.T) {
	for i, step := range []plan.Terms{
		&plan.KeyChange{After: api.KeyCreateRequest{Name: "kA"}}, &plan.RuleChange{Key: "kA"},
		&plan.ClientChange{Name: "a_b"}, &plan.ClientChange{After: &plan.Permissions{Prefixes: []string{"", "kA"}}},
		&plan.ClientChange{After: &plan.Permissions{Limits: []api.Limit{{Keys: "kA*"}}}},
	} {
		steps := []plan.Terms{step}
		if checkNames(fsm.ExtendedNamesSince-1, steps) == nil || checkNames(fsm.ExtendedNamesSince, steps) != nil {
			t.Errorf("step %d", i)
		}
	}
}
