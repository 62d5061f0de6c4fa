package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// AddForecast adds to the review of a plan which protections get worse. That rests on the nodes' reports, so it is not
// signed, and waives no check.
func (e *Engine) AddForecast(ctx context.Context, p *ReviewedPlan) {
	if p.Refusal != nil || p.Approved || p.State == api.PlanDone || len(p.Steps) == 0 {
		return // the caller has nothing to decide
	}
	defer func() { p.Lines = e.explainPlan(p) }()
	st, err := e.statusForForecast(ctx, p)
	p.forecast = e.forecastSOPINs(ctx, p, st) // also without a status, since it asks each node
	p.forecast = append(p.forecast, e.forecastRevivals(ctx, p)...)
	if err != nil {
		text := "the effect on the cluster's protections is not known: " + api.Plain(err.Error())
		p.forecast = append(p.forecast, review.Line{Label: "afterwards", Text: text, Unverified: true})
		return
	}
	p.forecast = append(p.forecast, forecastHost(p.Plan, st)...)
	for _, step := range p.Steps {
		if s, ok := step.Terms.(*plan.Escrow); ok {
			for _, text := range review.RemovedOperatorWarnings(st.DKEK, s.People) {
				warning := review.Line{Label: "WARNING", Text: text, Warning: true, Unverified: true}
				p.forecast = append(p.forecast, warning)
			}
		}
	}
	var effects []safety.Effect
	if p.Backup != nil && plan.FindTerms[*plan.Import](p.Steps) != nil {
		p.After, effects = e.projectRebuild(ctx, p, st)
	} else {
		p.After = e.project(ctx, st, p.Steps)
	}
	for _, effect := range append(effects, p.After.Effects()...) {
		line := review.Line{Label: "afterwards", Text: effect.Text, Warning: effect.Bad, Unverified: true}
		if effect.Bad {
			line.Label, line.Text = "WARNING", "afterwards "+effect.Text
		}
		p.forecast = append(p.forecast, line)
	}
}

// statusForForecast returns a status with the facts of the protections. It is empty if there is no cluster yet.
func (e *Engine) statusForForecast(ctx context.Context, p *ReviewedPlan) (api.Status, error) {
	if e.Trust.File.Cluster.ID == "" {
		return api.Status{}, nil
	}
	usable := func(st api.Status) bool { return st.Protections != nil && st.Quorum }
	st, err := e.Client.ClusterStatus(e.WithTrace(ctx))
	if err != nil || usable(st) {
		return st, err
	}
	st = wire.FindFirst(queryMembers(ctx, e.remainingMembers(p), e.Client.ClusterStatus), usable)
	if !usable(st) {
		return st, errors.New("no member of release 0.5.0 or later answers with a quorum")
	}
	return st, nil
}

// project applies some steps to a status.
func (e *Engine) project(ctx context.Context, st api.Status, steps []*plan.Step) *safety.Projection {
	return plan.ProjectProtections(st, steps, func(m plandoc.Member) api.SetupState { return e.setupStateOrZero(ctx, m) })
}

// setupStateOrZero returns what a prepared node says about itself. If it does not answer, its settings are unknown.
func (e *Engine) setupStateOrZero(ctx context.Context, m plandoc.Member) api.SetupState {
	ctx, cancel := approvalwait.WithTimeout(ctx, 3*memberTimeout)
	defer cancel()
	state, _ := e.QuerySetupState(ctx, m.Endpoint, nil)
	return state
}

// forecastSOPINs says which SO-PINs the steps of a plan will lack. For a set-up, the draft checks that instead.
func (e *Engine) forecastSOPINs(ctx context.Context, p *ReviewedPlan, st api.Status) (lines []review.Line) {
	for _, m := range p.Doc.Members {
		steps := p.stepsThatInitialise(st, m.ID)
		if len(steps) == 0 || devicekind.Named(m.DeviceKind).Software {
			continue
		}
		warn := func(format string, args ...any) {
			text := fmt.Sprintf(format, args...) + ": run nodectl device enter so-pin there"
			lines = append(lines, review.Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
		}
		state := e.setupStateOrZero(ctx, m).SOState
		known := state == api.SOPINEntered || state == api.SOPINMissing
		switch {
		case state == api.SOPINUnneeded:
			continue
		case state == api.SOPINMissing:
			warn("%s lacks the SO-PIN for step %d", m.Name, steps[0])
		case !known:
			warn("%s does not say whether it has the SO-PIN for step %d, and may lack it", m.Name, steps[0])
		}
		// A node forgets an entered SO-PIN after one use, unless it loads a lost DKEK: then a refill must follow.
		keepsSOPIN := known && p.beginsWithLostDKEK(st)
		if len(steps) > 1 && !keepsSOPIN {
			warn("step %d uses up an SO-PIN that was entered at %s, and step %d needs it again",
				steps[0], m.Name, steps[1])
		}
	}
	return lines
}

// stepsThatInitialise returns the numbers of the steps that have yet to initialise the device of a member.
func (p *ReviewedPlan) stepsThatInitialise(st api.Status, member string) (numbers []int) {
	for _, step := range p.Steps {
		due := false
		switch s := step.Terms.(type) {
		case *plan.Provision:
			due = s.Node == member && wire.MemberDevice(st, member).KCV == "" // the device has no DKEK yet
		case *plan.Refill:
			due = s.Node == member && (st.DKEK.KCV == s.Former || !wire.IsProvisioned(st, member))
		}
		if due {
			numbers = append(numbers, step.Index+1)
		}
	}
	return numbers
}

// beginsWithLostDKEK reports whether the DKEK is or will be recorded as lost.
func (p *ReviewedPlan) beginsWithLostDKEK(st api.Status) bool {
	stolen := func(id string) bool { m, _ := p.Member(id); return m.Stolen }
	return slices.ContainsFunc(st.Devices, func(d api.Device) bool { return d.KCV == p.Doc.KCV && stolen(d.Node) }) ||
		slices.ContainsFunc(st.DKEK.FormerDevices, func(d api.FormerDevice) bool {
			return d.KCV == p.Doc.KCV && (d.Lost != "" || stolen(d.Node))
		})
}
