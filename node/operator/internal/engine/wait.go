package engine

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// waitingForAuthor says what an approver waits for.
func (r *Run) waitingForAuthor() string {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.State == api.PlanStopped && report.AgeSeconds >= 0 {
		return fmt.Sprintf("the command of %s has stopped, and must be given again (%s)", report.Name,
			cmp.Or(report.Detail, "no reason is known"))
	}
	if report.Detail != "" && report.Done >= r.next { // otherwise it is about an earlier step
		return report.Detail
	}
	return fmt.Sprintf("waiting for %s to carry out %s", r.plan.Author, r.plan.Steps[r.next])
}

// authorHasFinished reports whether an approver can stop waiting for a last step that only the author can see.
// Without a report there is nothing to wait for: an author who has finished posts no more.
func (r *Run) authorHasFinished(last *plan.Step) bool {
	report := reportOf(r.reports(), r.plan.Doc.Author)
	if report.AgeSeconds < 0 {
		r.Warn("no node has the author's progress: ask %s whether %s has succeeded", r.plan.Author, last)
	}
	return report.AgeSeconds < 0 || report.Done > last.Index
}

// awaited returns the people whose approval would bring the ceremony of a step closer to its quorums.
func awaited(step *plan.Step, c api.Ceremony) (people []fsm.Operator) {
	var rule fsm.KeyRule
	switch s := step.Terms.(type) {
	case *plan.RuleChange:
		rule = describe.RuleFromWire(s.Before)
	case *plan.KeyChange:
		rule = describe.RuleFromWire(s.Rule)
	}
	add := func(needed int, of []fsm.Operator) {
		rest := slices.DeleteFunc(slices.Clone(of), func(o fsm.Operator) bool {
			return wire.SignedBy(c, o.Fingerprint().String())
		})
		if len(of)-len(rest) < needed {
			people = append(people, rest...)
		}
	}
	if (&fsm.Open{Kind: step.Ceremony}).NeedsOperators(&fsm.RuleRecord{Rule: rule}) {
		add(step.Operators.Approvals, step.Operators.Operators)
	}
	add(rule.Approvals, slices.DeleteFunc(rule.Named(), func(o fsm.Operator) bool {
		return rule.ExcludesAsker && o.Fingerprint().String() == step.Plan.Doc.Author
	}))
	return people
}

// notApprovedBy names people, with the reason of each who has cancelled.
func (r *Run) notApprovedBy(people []fsm.Operator) string {
	var names []string
	for _, p := range people {
		if report := reportOf(r.reports(), p.Fingerprint().String()); report.State == api.PlanCancelled {
			p.Name += " (" + strings.TrimSuffix("has cancelled: "+report.Detail, ": ") + ")"
		}
		names = append(names, p.Name)
	}
	slices.Sort(names)
	return "not yet approved by " + strings.Join(slices.Compact(names), ", ")
}
