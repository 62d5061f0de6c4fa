package operator

import (
	"testing"
)

func TestEveryKindOfStepHasItsRunner(t *testing.T) {
	for kind, terms := range emptySteps() {
		if newRunner(terms) == nil {
			t.Errorf("newRunner has no case for the kind %s", kind)
		}
	}
}
