package review

import "testing"

func TestAShortReviewNamesTheStepsOfAnAmbiguousRisk(t *testing.T) {
	steps := []Step{{Kind: "rule"}, {Kind: "rule", Warnings: []string{"A"}}, {Kind: "escrow", Warnings: []string{"B"}}}
	x := &explainer{}
	x.explainRisks(steps)
	if _, summary := Shorten(steps, x.lines); len(summary) != 3 || summary[1].Text != "A (step 2)" || summary[2].Text != "B" {
		t.Errorf("got %+v", summary)
	}
}
