package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// AddForecast adds the plan's expected effects to its review, the explanation that the caller reads before approving.
// The main effects are changes to the cluster's protections, which state what failures the cluster can survive.
// The forecast relies on what the nodes report, so it is not signed and replaces no check.
func (e *Engine) AddForecast(ctx context.Context, p *ReviewedPlan) {
	decided := p.Refusal != nil || p.Approved || p.State == api.PlanDone
	if decided || len(p.Steps) == 0 {
		return // the caller has nothing to decide
	}
	defer func() { p.Lines = e.explainPlan(p) }() // regenerates the review, which includes p.forecast
	st, statusErr := e.statusForForecast(ctx, p)

	// The warnings about SO-PINs and about re-added client credentials use their own queries, so they are available
	// even without a status.
	p.forecast = e.forecastSOPINs(ctx, p, st)
	p.forecast = append(p.forecast, e.forecastMemoryChecks(ctx, p)...)
	p.forecast = append(p.forecast, e.forecastRevivals(ctx, p)...)
	p.forecast = append(p.forecast, e.forecastOperatorRemoval(ctx, p)...)
	if p.RestoresNewCluster() || (p.RestoreTerms() != nil && statusErr != nil) {
		return // a cluster that is being restored has no quorum, so the failure is expected
	}
	if statusErr != nil {
		text := "cannot predict which failures the cluster will survive: " + api.Plain(statusErr.Error())
		p.forecast = append(p.forecast, review.Line{Label: "afterwards", Text: text, Unverified: true})
		return
	}

	// Add the tasks for the administrator of a host program, and the warnings about each planned escrow.
	p.forecast = append(p.forecast, forecastHost(p.Plan, st)...)
	afterRemovals := api.DKEK{FormerOperators: slices.Concat(st.DKEK.FormerOperators, p.RemovedOperatorNames())}
	for _, step := range p.Steps {
		if s, ok := step.Terms.(*plan.Escrow); ok {
			for _, text := range review.RemovedOperatorWarnings(afterRemovals, s.People) {
				p.forecast = append(p.forecast, unverifiedWarning(text))
			}
		}
	}

	p.After = e.projectProtections(ctx, st, p.Steps)
	for _, effect := range p.After.Effects() {
		line := review.Line{Label: "afterwards", Text: effect.Text, Warning: effect.Bad, Unverified: true}
		if effect.Bad {
			line.Label, line.Text = "WARNING", "afterwards "+effect.Text
		}
		p.forecast = append(p.forecast, line)
	}
}

// statusForForecast returns the status from a member that has a quorum. The status is empty if there is no cluster
// yet.
func (e *Engine) statusForForecast(ctx context.Context, p *ReviewedPlan) (api.Status, error) {
	if e.Trust.File.Cluster.ID == "" {
		return api.Status{}, nil
	}
	usable := func(st api.Status) bool { return st.Quorum }
	st, err := e.Client.ClusterStatus(e.WithTrace(ctx))
	if err != nil || usable(st) {
		return st, err
	}
	st = wire.FindFirst(queryMembers(ctx, e.remainingMembers(p), e.Client.ClusterStatus), usable)
	if !usable(st) {
		return st, errors.New("no responding member has a quorum")
	}
	return st, nil
}

// projectProtections predicts the cluster's protections after steps, starting from the status st.
func (e *Engine) projectProtections(ctx context.Context, st api.Status, steps []*plan.Step) *safety.Projection {
	return plan.ProjectProtections(st, steps,
		func(m plandoc.Member) api.SetupState { return e.setupStateOrZero(ctx, m) })
}

// setupStateOrZero returns the set-up state that a node reports. If the query fails, it returns the zero value, which
// means that the node's settings are unknown.
func (e *Engine) setupStateOrZero(ctx context.Context, m plandoc.Member) api.SetupState {
	ctx, cancel := approvalwait.WithTimeout(ctx, 3*memberTimeout)
	defer cancel()
	state, _ := e.QuerySetupState(ctx, m.Endpoint, nil)
	return state
}

// forecastMemoryChecks names the nodes that would check new shares, or a rekey's keys, in their memory instead of a
// scratch device.
func (e *Engine) forecastMemoryChecks(ctx context.Context, p *ReviewedPlan) []review.Line {
	testsKeys := func(step *plan.Step) bool {
		switch step.Terms.(type) {
		case *plan.Refill, *plan.Retire:
			return true
		}
		return false
	}
	var names []string
	for _, m := range p.Doc.Members {
		usesMemory := func(step *plan.Step) bool {
			return (step.Ceremony == fsm.CeremonyReshare || testsKeys(step)) && slices.Contains(step.SeesDKEK, m.Name)
		}
		if !slices.ContainsFunc(p.Steps, usesMemory) || devicekind.Named(m.DeviceKind).Software {
			continue
		}
		if settings := e.setupStateOrZero(ctx, m).MemberSettings; settings != nil && settings.ScratchInMemory {
			names = append(names, m.Name)
		}
	}
	if names == nil {
		return nil
	}
	action := "the new shares are combined"
	if slices.ContainsFunc(p.Steps, testsKeys) {
		action = "the new DKEK is combined, and every key is decrypted,"
	}
	text := action + " in the memory of " + strings.Join(names, ", ") + " (scratch: memory)"
	return []review.Line{{Label: "no spare", Text: text, Unverified: true}}
}

// forecastSOPINs warns of steps that may not have the SO-PIN (security officer's PIN) that they need to initialise a
// device. For a set-up, package draft checks this instead.
func (e *Engine) forecastSOPINs(ctx context.Context, p *ReviewedPlan, st api.Status) (lines []review.Line) {
	for _, m := range p.Doc.Members {
		steps := p.stepsThatInitialise(st, m.ID)
		if len(steps) == 0 || devicekind.Named(m.DeviceKind).Software {
			continue
		}
		warn := func(format string, args ...any) {
			text := fmt.Sprintf(format, args...) + ": " + hints.For(cause.SOPINNeeded)
			lines = append(lines, unverifiedWarning(text))
		}
		state := e.setupStateOrZero(ctx, m).SOState
		known := state == api.SOPINEntered || state == api.SOPINMissing
		switch {
		case state == api.SOPINUnneeded:
			continue
		case state == api.SOPINMissing:
			warn("%s is missing the SO-PIN for step %d", m.Name, steps[0])
		case !known:
			warn("%s does not report whether it has the SO-PIN, which step %d requires", m.Name, steps[0])
		}
		// A node normally discards an entered SO-PIN after one use. It retains the SO-PIN after loading a DKEK that is
		// also in a lost device, because that DKEK has to be replaced, which initialises the node's device again.
		// A node that does not report the state of its SO-PIN is assumed to discard it.
		keepsSOPIN := known && p.beginsWithLostDKEK(st)
		if len(steps) > 1 && !keepsSOPIN {
			warn("after step %d, %s discards an SO-PIN that was entered, but step %d needs it again",
				steps[0], m.Name, steps[1])
		}
	}
	return lines
}

// stepsThatInitialise returns the numbers, counted from 1, of the steps that have yet to initialise a member's device.
func (p *ReviewedPlan) stepsThatInitialise(st api.Status, member string) (numbers []int) {
	for _, step := range p.Steps {
		due := false
		switch s := step.Terms.(type) {
		case *plan.Provision:
			due = s.Node == member && wire.MemberDevice(st, member).KCV == "" // the device has no DKEK yet
		case *plan.Refill: // provisions the device again during a rekey
			// s.Former is the check value (KCV) of the DKEK to be replaced. The step is due while that DKEK is
			// still current, and afterwards until the device has been provisioned.
			due = s.Node == member && (st.DKEK.KCV == s.Former || !wire.IsProvisioned(st, member))
		}
		if due {
			numbers = append(numbers, step.Index+1)
		}
	}
	return numbers
}

// beginsWithLostDKEK reports whether the DKEK that was current when the plan was drafted is in a lost device. Such a
// device is recorded as lost, or will be because the plan declares its node stolen. The function checks both the
// members' devices and the former ones, which have left the cluster.
func (p *ReviewedPlan) beginsWithLostDKEK(st api.Status) bool {
	stolen := func(id string) bool { m, _ := p.Member(id); return m.Stolen }
	return slices.ContainsFunc(st.Devices, func(d api.Device) bool { return d.KCV == p.Doc.KCV && stolen(d.Node) }) ||
		slices.ContainsFunc(st.DKEK.FormerDevices, func(d api.FormerDevice) bool {
			return d.KCV == p.Doc.KCV && (d.Lost != "" || stolen(d.Node))
		})
}

// unverifiedWarning returns a line of a review for a warning that relies on a node's report.
func unverifiedWarning(text string) review.Line {
	return review.Line{Label: "WARNING", Text: text, Warning: true, Unverified: true}
}
