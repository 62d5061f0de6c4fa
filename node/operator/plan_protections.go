package operator

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// forecast adds to the review of a plan which protections get worse. That rests on the nodes' reports, so it is not
// signed, and waives no check.
func (op *Operator) forecast(ctx context.Context, p *Plan) {
	if p.Refusal != nil || p.Approved || p.State == api.PlanDone || len(p.steps) == 0 {
		return
	}
	defer func() { p.Lines = op.explainPlan(p) }()
	st, err := op.statusBefore(ctx, p)
	p.effects = op.forecastSOPINs(ctx, p, st)
	if err != nil {
		text := "the effect on the cluster's protections is not known: " + api.Plain(err.Error())
		p.effects = append(p.effects, Line{Label: "afterwards", Text: text, Unverified: true})
		return
	}
	for _, at := range p.steps {
		if s, ok := at.step.(*escrowStep); ok {
			for _, text := range sharesOfFormerOperators(st.DKEK, s.People) {
				p.effects = append(p.effects, Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
			}
		}
	}
	p.after = op.project(ctx, st, p.steps)
	for _, e := range p.after.Effects() {
		line := Line{Label: "afterwards", Text: e.Text, Warning: e.Bad, Unverified: true}
		if e.Bad {
			line.Label, line.Text = "WARNING", "afterwards "+e.Text
		}
		p.effects = append(p.effects, line)
	}
}

// statusBefore returns a status with the facts of the protections. It is empty if the plan has yet to begin the cluster.
func (op *Operator) statusBefore(ctx context.Context, p *Plan) (api.Status, error) {
	if op.trust.File.Cluster.ID == "" {
		return api.Status{}, nil
	}
	usable := func(st api.Status) bool { return st.Protections != nil && st.Quorum }
	st, err := op.client.ClusterStatus(op.traced(ctx))
	if err != nil || usable(st) {
		return st, err
	}
	if st = firstOf(askEach(ctx, op.witnessesOf(p), op.client.ClusterStatus), usable); !usable(st) {
		return st, errors.New("no member of release 0.5.0 or later answers with a quorum")
	}
	return st, nil
}

// project applies some steps to a status.
func (op *Operator) project(ctx context.Context, st api.Status, steps []*planned) *safety.Projection {
	after := safety.Project(st)
	for _, at := range steps {
		at.project(projecting{after, at, func(id string) {
			if m, err := at.plan.member(id); err == nil && !isMember(st, id) {
				after.Join(m.Endpoint, m.DeviceKind, op.describeJoining(ctx, m))
			}
		}})
	}
	return after
}

// describeJoining returns what a prepared node says about itself. If it does not answer, its settings show as not known.
func (op *Operator) describeJoining(ctx context.Context, m plandoc.Member) api.SetupState {
	ctx, cancel := approvalwait.Timeout(ctx, 3*boardTimeout)
	defer cancel()
	state, _ := op.askPrepared(ctx, m.Endpoint, nil)
	return state
}

// refuseLostKeys returns an error if a projection, which may be nil, leaves a key without its last working device.
func refuseLostKeys(after *safety.Projection, member string) error {
	if after == nil || after.LostKeys() == "" {
		return nil
	}
	return blocked(GuardDevices, "take a new node whose device can hold those keys (docs/reference/devices.md), or bring "+
		"back another member that has them; with --accept-loss, nobody can use them until such a device is added",
		fmt.Errorf("%s has the last working device for %s", member, after.LostKeys()))
}

// warnOfLowered warns of what a single command does to the protections. In a plan, the review has shown that.
func (op *Operator) warnOfLowered(ctx context.Context, step func(*safety.Projection, string), node string) {
	if !op.inStep() {
		for _, text := range describe.Lowered(op.traced(ctx), op.client, step, node) {
			op.warn("%s", text)
		}
	}
}

// acceptsLoss reports whether a plan may remove the last working device of a key.
func (p *Plan) acceptsLoss() bool {
	return slices.ContainsFunc(p.steps, func(at *planned) bool {
		s, ok := at.step.(*removeStep)
		return ok && s.AcceptLoss
	})
}

// projecting is what a step needs to state its effect on the protections.
type projecting struct {
	*safety.Projection
	at   *planned
	join func(id string)
}

func (s *initStep) project(p projecting)      { p.join(s.Node) }
func (s *joinStep) project(p projecting)      { p.join(s.Node) }
func (s *removeStep) project(p projecting)    { p.Remove(s.Node) }
func (s *provisionStep) project(p projecting) { p.Fill(s.Node) }
func (s *reshareStep) project(p projecting)   { p.Deal(s.Holders, s.Threshold) }
func (s *retireStep) project(p projecting)    { p.Deal(s.Holders, s.Threshold) }
func (s *dropStep) project(p projecting)      { p.Rekey(s.Former) }
func (s *escrowStep) project(p projecting)    { p.Escrow(s.People, s.Threshold) }
func (*backupStep) project(p projecting)      { p.Backup() }
func (*rewrapStep) project(projecting)        {}
func (*refillStep) project(projecting)        {}
func (*ClientChange) project(projecting)      {}
func (*RuleChange) project(projecting)        {}

func (s *dealStep) project(p projecting) {
	p.Deal(s.Holders, s.Threshold)
	p.Rekey(s.Former)
}

func (s *createStep) project(p projecting) {
	var holders []string
	for _, m := range p.at.plan.doc.Members {
		holders = append(holders, m.ID)
	}
	p.Deal(holders, s.Threshold)
}

func (c *PolicyChange) project(p projecting) {
	p.Govern(len(p.at.operators.Operators) - c.ApprovalsAfter)
}

func (c *KeyChange) project(p projecting) {
	if c.Before == nil {
		p.AddKey()
	}
}
