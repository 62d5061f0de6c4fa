package gate

import (
	"errors"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

func TestEveryStepWithACeremonyHasItsComparison(t *testing.T) {
	withoutCeremony := []string{"init", "restore", "remove", "drop", "adopt", "import", "resume", "backup"}
	isCompared := func(terms plan.Terms) (compared bool) {
		defer func() { compared = recover() != nil || compared }() // a comparison reads what an empty ceremony request lacks
		return !errors.Is(CheckStepTerms(&plan.Step{Terms: terms}, &fsm.CeremonyRequest{}), errStepHasNoCeremony)
	}
	for kind, terms := range plan.EmptyTerms() {
		if want := !slices.Contains(withoutCeremony, kind); isCompared(terms) != want {
			t.Errorf("CheckStep has a case for the kind %s: %t, want %t", kind, !want, want)
		}
	}
}
