package draft

import (
	"reflect"
	"testing"

	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// In a plan that claims an earlier epoch, a reshare counts as done although no share was replaced.
func TestAWaitingPlanMustStartAtTheSameEpoch(t *testing.T) {
	at := func(epoch uint64) plandoc.Document {
		return new(changer).remainingChanges(&engine.ReviewedPlan{Plan: &plan.Plan{Doc: &plandoc.Document{Epoch: epoch}}})
	}
	if reflect.DeepEqual(at(1), at(2)) {
		t.Error("plans for different epochs count as the same change")
	}
}
