package engine

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

func TestEveryKindOfStepHasItsRunner(t *testing.T) {
	for kind, terms := range plan.EmptyTerms() {
		if newRunner(terms) == nil {
			t.Errorf("newRunner has no case for the kind %s", kind)
		}
	}
}
