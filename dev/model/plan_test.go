package model

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestModelOfAPlan(t *testing.T) {
	testtier.Long(t)
	holds(t, &Plan{AuthorLies: true, Cancels: true})
	holds(t, &Plan{})
}

func TestModelOfAPlanWithoutACheck(t *testing.T) {
	alone := func(f Fault) Plan { return Plan{AuthorLies: true, Cancels: true, Fault: f} }
	for name, test := range map[string]struct {
		model Plan
		want  []Property
	}{
		"SkipTerms":        {alone(SkipTerms), []Property{AsPlanned}},
		"SkipPlanID":       {alone(SkipPlanID), []Property{AsPlanned}},
		"SkipOrder":        {alone(SkipOrder), []Property{InOrder}},
		"SkipDue":          {alone(SkipDue), []Property{StillDue}},
		"SkipLogged":       {alone(SkipLogged), []Property{NotHidden}},
		"BelieveOneMember": {alone(TrustOneMember), []Property{InOrder, StillDue, NotHidden}},
		"RepeatUnasked":    {alone(RepeatUnconfirmed), []Property{OncePerStep}},
		"RecordLate":       {alone(RecordLate), []Property{OncePerStep}},
		"ForgetCancel":     {alone(ForgetCancel), []Property{StaysEnded}},
		"SkipAuthor":       {Plan{Fault: SkipAuthor}, []Property{BackupFirst, OncePerStep}},
	} {
		found := Search(&test.model, 15_000).Broken
		for _, want := range test.want {
			if !slices.ContainsFunc(found, func(v Violation[PlanAction]) bool { return v.Property == want }) {
				t.Errorf("%s: not violated without this check: %q", name, want)
			}
		}
	}
}
