package approvecmd

import (
	"cmp"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// PlanReview is the JSON representation of a plan, which --output json and the web console use. Summary and Refused
// replace the plan's Lines and Refusal fields, which are not serialised.
type PlanReview struct {
	*operator.Plan
	Summary []PlanLine `json:"summary"`
	// Refused is the reason why the plan cannot be approved or resumed, if any.
	Refused string `json:"refused,omitempty"`
}

// PlanLine is one labelled line of a plan's summary.
type PlanLine struct {
	Label   string `json:"label"`
	Text    string `json:"text"`
	Warning bool   `json:"warning,omitempty"`
}

// NewPlanReview returns the JSON form of a plan.
func NewPlanReview(p *operator.Plan) PlanReview {
	r := PlanReview{Plan: p}
	for _, l := range p.Lines {
		r.Summary = append(r.Summary, PlanLine{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	if err := refusalUnlessDone(p); err != nil {
		r.Refused = api.Plain(err.Error())
	}
	return r
}

// refusalUnlessDone returns the reason why p cannot be approved or resumed. It returns nil for a completed plan, where
// it does not matter that the plan has expired or no longer matches the cluster.
func refusalUnlessDone(p *operator.Plan) error {
	if p.State == api.PlanDone {
		return nil
	}
	return p.Refusal
}

// PlanDisplayState returns the state of a plan, or "invalid" if the plan is neither done nor cancelled but cannot
// continue.
func PlanDisplayState(p *operator.Plan) string {
	if p.State != api.PlanCancelled && refusalUnlessDone(p) != nil {
		return "invalid"
	}
	return string(p.State)
}

func stepsDone(p *operator.Plan) string {
	return fmt.Sprintf("%d of %s", p.Done, words.Count(len(p.Steps), "step"))
}

// writeReview writes the text that an approver reviews. The summary comes last, so that it is visible above the prompt
// however long the plan is. No step is marked as done, because progress is only the author's claim, and the approval
// covers every step.
func writeReview(w io.Writer, p *operator.Plan) {
	if cli.IsBrief(w) {
		writeBriefReview(w, p)
		return
	}
	if p.Headline != "" {
		cli.Row(w, "WARNING", p.Headline)
	}
	writeSteps(w, p, 0)
	fmt.Fprintln(w)
	for _, line := range p.Lines {
		cli.Row(w, line.Label, line.Text)
	}
}

// writeBriefReview writes the default review, which states each risk only once, in the summary.
func writeBriefReview(w io.Writer, p *operator.Plan) {
	steps, summary := p.Brief()
	for _, line := range steps {
		cli.Row(w, cmp.Or(line.Label, " "), line.Text) // an empty cell would be shown as "-"
	}
	fmt.Fprintln(w)
	for _, line := range summary {
		cli.Row(w, cmp.Or(line.Label, " "), line.Text)
	}
	fmt.Fprintln(w, "-o wide shows the rest of the review")
}

// writeSteps writes the steps of p and their effects, omitting the first skip steps.
func writeSteps(w io.Writer, p *operator.Plan, skip int) {
	writeDetails := func(label string, texts ...string) {
		for _, text := range texts {
			if text != "" {
				cli.Row(w, "  "+label, text)
			}
		}
	}
	for i, step := range p.Steps[skip:] {
		cli.Row(w, fmt.Sprintf("step %d", skip+i+1), step.Text)
		writeDetails("", step.Details...)
		writeDetails("sees the DKEK", strings.Join(step.SeesDKEK, ", "))
		writeDetails("irreversible", step.Final)
		writeDetails("interruption", step.Pauses)
		writeDetails("WARNING", step.Warnings...)
	}
}

// writeProgress writes the reported state of the plan and of its participants.
func writeProgress(w io.Writer, p *operator.Plan) {
	cli.Row(w, "state (unverified)", PlanDisplayState(p)+", "+stepsDone(p)+" done")
	for _, r := range p.Reports {
		cli.Row(w, "  "+r.Name, strings.TrimSuffix(string(r.State)+": "+r.Detail, ": "))
	}
	if err := refusalUnlessDone(p); err != nil {
		cli.Row(w, "cannot resume", api.Plain(err.Error()))
	}
}
