package operator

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
)

// forecast adds to the review of a plan which protections get worse. That rests on the nodes' reports, so it is not
// signed, and waives no check.
func (e *engine) forecast(ctx context.Context, p *reviewedPlan) {
	if p.Refusal != nil || p.Approved || p.State == api.PlanDone || len(p.steps) == 0 {
		return
	}
	defer func() { p.Lines = e.explainPlan(p) }()
	st, err := e.statusBefore(ctx, p)
	p.effects = e.forecastSOPINs(ctx, p, st)
	if err != nil {
		text := "the effect on the cluster's protections is not known: " + api.Plain(err.Error())
		p.effects = append(p.effects, reviewLine{Label: "afterwards", Text: text, Unverified: true})
		return
	}
	for _, at := range p.steps {
		if s, ok := at.step.(*escrowStep); ok {
			for _, text := range sharesOfFormerOperators(st.DKEK, s.People) {
				p.effects = append(p.effects, reviewLine{Label: "WARNING", Text: text, Warning: true, Unverified: true})
			}
		}
	}
	p.after = e.project(ctx, st, p.steps)
	for _, e := range p.after.Effects() {
		line := reviewLine{Label: "afterwards", Text: e.Text, Warning: e.Bad, Unverified: true}
		if e.Bad {
			line.Label, line.Text = "WARNING", "afterwards "+e.Text
		}
		p.effects = append(p.effects, line)
	}
}

// statusBefore returns a status with the facts of the protections. It is empty if the plan has yet to begin the cluster.
func (e *engine) statusBefore(ctx context.Context, p *reviewedPlan) (api.Status, error) {
	if e.trust.File.Cluster.ID == "" {
		return api.Status{}, nil
	}
	usable := func(st api.Status) bool { return st.Protections != nil && st.Quorum }
	st, err := e.client.ClusterStatus(e.traced(ctx))
	if err != nil || usable(st) {
		return st, err
	}
	if st = firstOf(askEach(ctx, e.witnessesOf(p), e.client.ClusterStatus), usable); !usable(st) {
		return st, errors.New("no member of release 0.5.0 or later answers with a quorum")
	}
	return st, nil
}

// project applies some steps to a status.
func (e *engine) project(ctx context.Context, st api.Status, steps []*planned) *safety.Projection {
	return projectSteps(st, steps, func(m plandoc.Member) api.SetupState { return e.describeJoining(ctx, m) })
}

// describeJoining returns what a prepared node says about itself. If it does not answer, its settings show as not known.
func (e *engine) describeJoining(ctx context.Context, m plandoc.Member) api.SetupState {
	ctx, cancel := approvalwait.Timeout(ctx, 3*boardTimeout)
	defer cancel()
	state, _ := e.askPrepared(ctx, m.Endpoint, nil)
	return state
}

// forecastSOPINs says which SO-PINs the steps of a plan will lack. A set-up needs none of this: see checkPrepared.
func (e *engine) forecastSOPINs(ctx context.Context, p *reviewedPlan, st api.Status) (lines []reviewLine) {
	for _, m := range p.doc.Members {
		steps := p.stepsThatInitialise(st, m.ID)
		if len(steps) == 0 || devicekind.Named(m.DeviceKind).Software {
			continue
		}
		warn := func(format string, args ...any) {
			text := fmt.Sprintf(format, args...) + ": run nodectl device enter so-pin there"
			lines = append(lines, reviewLine{Label: "WARNING", Text: text, Warning: true, Unverified: true})
		}
		keeps := p.beginsWithLostDKEK(st)
		switch e.describeJoining(ctx, m).SOState {
		case api.SOPINUnneeded:
			continue
		case api.SOPINEntered:
		case api.SOPINMissing:
			warn("%s lacks the SO-PIN for step %d", m.Name, steps[0])
		default:
			keeps = false
			warn("%s does not say whether it has the SO-PIN for step %d, and may lack it", m.Name, steps[0])
		}
		if len(steps) > 1 && !keeps {
			warn("step %d uses up an SO-PIN that was entered at %s, and step %d needs it again", steps[0], m.Name, steps[1])
		}
	}
	return lines
}

// stepsThatInitialise returns the numbers of the steps that have yet to initialise the device of a member.
func (p *reviewedPlan) stepsThatInitialise(st api.Status, member string) (numbers []int) {
	for _, at := range p.steps {
		due := false
		switch s := at.step.(type) {
		case *provisionStep:
			due = s.Node == member && deviceOf(st, member).KCV == ""
		case *refillStep:
			due = s.Node == member && (st.DKEK.KCV == s.Former || !isFilled(st, member))
		}
		if due {
			numbers = append(numbers, at.index+1)
		}
	}
	return numbers
}

// beginsWithLostDKEK reports whether the DKEK is or will be recorded as lost. A node that loads it keeps its SO-PIN.
func (p *reviewedPlan) beginsWithLostDKEK(st api.Status) bool {
	stolen := func(id string) bool { m, _ := p.member(id); return m.Stolen }
	return slices.ContainsFunc(st.Devices, func(d api.Device) bool { return d.KCV == p.doc.KCV && stolen(d.Node) }) ||
		slices.ContainsFunc(st.DKEK.FormerDevices, func(d api.FormerDevice) bool {
			return d.KCV == p.doc.KCV && (d.Lost != "" || stolen(d.Node))
		})
}
