package plancmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// Review is a plan as JSON, for -o json and for the console.
type Review struct {
	*operator.Plan
	Summary []Line `json:"summary"`
	// Refused says why the plan cannot be approved or resumed.
	Refused string `json:"refused,omitempty"`
}

// Line is a fact about a plan.
type Line struct {
	Label   string `json:"label"`
	Text    string `json:"text"`
	Warning bool   `json:"warning,omitempty"`
}

// NewReview returns the JSON form of a plan.
func NewReview(p *operator.Plan) Review {
	r := Review{Plan: p}
	for _, l := range p.Lines {
		r.Summary = append(r.Summary, Line{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	if err := refusalUnlessDone(p); err != nil {
		r.Refused = api.Plain(err.Error())
	}
	return r
}

// refusalUnlessDone ignores that a finished plan has expired, or no longer fits the cluster.
func refusalUnlessDone(p *operator.Plan) error {
	if p.State == api.PlanDone {
		return nil
	}
	return p.Refusal
}

// DisplayState returns the state of a plan, or "invalid" if it has not ended and cannot go on.
func DisplayState(p *operator.Plan) string {
	if p.State != api.PlanCancelled && refusalUnlessDone(p) != nil {
		return "invalid"
	}
	return string(p.State)
}

func stepsDone(p *operator.Plan) string {
	return fmt.Sprintf("%d of %s", p.Done, words.Count(len(p.Steps), "step"))
}

// writeReview puts the summary last, so that it is on the screen with the question however long the plan is.
// It marks no step as done: that is the author's word, and the approval covers every step.
func writeReview(w io.Writer, p *operator.Plan) {
	if p.Headline != "" {
		cli.Row(w, "WARNING", p.Headline)
	}
	writeSteps(w, p, 0)
	fmt.Fprintln(w)
	for _, line := range p.Lines {
		cli.Row(w, line.Label, line.Text)
	}
}

func writeSteps(w io.Writer, p *operator.Plan, from int) {
	for i, s := range p.Steps[from:] {
		cli.Row(w, fmt.Sprintf("step %d", from+i+1), s.Text)
		rows := func(label string, texts ...string) {
			for _, text := range texts {
				if text != "" {
					cli.Row(w, "  "+label, text)
				}
			}
		}
		rows("", s.Details...)
		rows("sees the DKEK", strings.Join(s.SeesDKEK, ", "))
		rows("final", s.Final)
		rows("pauses", s.Pauses)
		rows("WARNING", s.Warnings...)
	}
}

func writeProgress(w io.Writer, p *operator.Plan) {
	cli.Row(w, "state (unverified)", DisplayState(p)+", "+stepsDone(p)+" done")
	for _, r := range p.Reports {
		cli.Row(w, "  "+r.Name, strings.TrimSuffix(string(r.State)+": "+r.Detail, ": "))
	}
	if err := refusalUnlessDone(p); err != nil {
		cli.Row(w, "cannot go on", api.Plain(err.Error()))
	}
}
