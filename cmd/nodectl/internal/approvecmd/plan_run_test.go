package approvecmd

import (
	"context"
	"io"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestAnInterruptionSaysHowToResume(t *testing.T) {
	p := &operator.Plan{ID: "5d1c", Done: 1, Steps: make([]operator.PlanStep, 3)}
	ctx, interrupt := context.WithCancel(t.Context())
	interrupt()
	err := explainInterruption(ctx, p, ctx.Err())
	if err.Error() != "interrupted after at least 1 of 3 steps of plan 5d1c" || !strings.Contains(operator.Hint(err), "resume") {
		t.Errorf("%v; hint: %s", err, operator.Hint(err))
	}
	if err := explainInterruption(ctx, p, operator.ErrPlanDiffers); err != operator.ErrPlanDiffers {
		t.Errorf("the interruption hides a difference: %v", err)
	}
	p.Done, p.Steps[0].Kind = 0, "init"
	if hint := operator.Hint(explainInterruption(ctx, p, ctx.Err())); !strings.Contains(hint, "to abandon a cluster setup") {
		t.Errorf("before the first step of a set-up: %s", hint)
	}
}

func TestTheReviewHasTheRisksOfStepsThatAreReportedDone(t *testing.T) {
	p := &operator.Plan{Done: 1, Steps: []operator.PlanStep{{
		Text: "A", Details: []string{"B"}, SeesDKEK: []string{"C", "D"}, Final: "E", Pauses: "F", Warnings: []string{"G"},
	}}}
	var out strings.Builder
	err := (&cli.App{Output: "wide"}).PrintTable(&out, func(w io.Writer) { writeReview(w, p) })
	const want = "step 1 A B sees the DKEK C, D irreversible E interruption F WARNING G"
	if got := strings.Join(strings.Fields(out.String()), " "); err != nil || got != want {
		t.Errorf("got %q, %v", got, err)
	}
}
