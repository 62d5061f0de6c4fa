package draft

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

func TestAPlanMayHaveNoRecordsButNotOtherOnes(t *testing.T) {
	drafted := &plan.Import{Records: &plan.Records{Digest: "own"}}
	for records, want := range map[*plan.Records]bool{nil: true, {Digest: "own"}: true, {Digest: "other"}: false} {
		planned := &plan.Import{Records: records}
		p := &engine.ReviewedPlan{Plan: &plan.Plan{Steps: []*plan.Step{{Terms: planned}}}}
		if got := reflect.DeepEqual(stripRecordsIfOmitted(p, drafted), planned); got != want {
			t.Errorf("a plan with the records %+v matches: %t", records, got)
		}
	}
}
