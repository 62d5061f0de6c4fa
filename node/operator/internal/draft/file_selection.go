package draft

import (
	"context"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An operator can name a directory instead of an escrow file. This file selects from such a directory,
// so that all operators, and repeated runs of a command, arrive at the same plan. Escrow files are selected by a list
// of preferences: each in turn narrows the candidates, but is skipped if no candidate satisfies it.

// isSetupOf returns a predicate that matches the set-up plans whose members include first.
func isSetupOf(first api.Endpoint) func(*engine.ReviewedPlan) bool {
	return func(p *engine.ReviewedPlan) bool {
		return p.Doc.Intention == "cluster setup" &&
			clusterfile.ContainsMember(plan.MemberEndpoints(p.Doc.Members), first)
	}
}

// plannedSteps returns the steps of the selected plans that have not been cancelled, those of the newest plan first.
func (dr *Drafter) plannedSteps(ctx context.Context, selects func(*engine.ReviewedPlan) bool) ([]*plan.Step, error) {
	var steps []*plan.Step
	plans, err := dr.ListPlans(ctx)
	for _, p := range plans {
		if p.State != api.PlanCancelled && selects(p) {
			steps = append(steps, p.Steps...)
		}
	}
	return steps, err
}

// pickChangeEscrow calls pickEscrow for a running cluster, preferring the newest completed escrow of the current DKEK.
func (dr *Drafter) pickChangeEscrow(ctx context.Context, s *DKEKSource, d api.DKEK) (*DKEKSource, error) {
	// Refusal is set if a plan cannot be approved or continued.
	isUnfinished := func(p *engine.ReviewedPlan) bool { return p.State != api.PlanDone && p.Refusal == nil }
	return dr.pickEscrow(ctx, s, isUnfinished, escrowfile.PreferDKEK(d.KCV), func(f escrowfile.File) bool {
		return d.Escrow != nil && d.Escrow.Ceremony == fsm.CeremonyID(f.Ceremony).String()
	})
}

// pickEscrow returns s, or a copy whose Escrow field holds the binary content of an escrow file. If s.EscrowPath is
// set, it stores the file's directory in dr.EscrowDir. It stores the content in dr.EscrowContent. s is nil if the
// command imports no DKEK.
//
//   - If s.Escrow is set, the operator has named a file, which may be in the printable text form.
//   - If only s.EscrowPath is set, it is a directory to select from.
//
// The selection first prefers the DKEK and the people that the operator specified (s.KCV and s.With). It then prefers
// the escrow of an existing plan for which selects is true, and applies preferences last.
func (dr *Drafter) pickEscrow(
	ctx context.Context, s *DKEKSource, selects func(*engine.ReviewedPlan) bool, preferences ...escrowfile.Preference,
) (*DKEKSource, error) {
	if s != nil && s.Escrow != nil {
		file, err := escrowfile.Parse("the escrow file", s.Escrow)
		if err != nil {
			return nil, session.Invalidf("%w", err)
		}
		s = new(*s)
		s.Escrow, dr.EscrowContent = file.Content, file.Content
	}
	if s == nil || s.EscrowPath == "" {
		return s, nil
	} else if s.Escrow != nil {
		dr.EscrowDir = filepath.Dir(s.EscrowPath)
		return s, nil
	}

	steps, err := dr.plannedSteps(ctx, selects)
	if err != nil {
		return nil, err
	}
	priority := []escrowfile.Preference{escrowfile.PreferDKEK(strings.ToUpper(s.KCV)), escrowfile.PreferHolders(s.With)}
	for _, step := range steps {
		if source := plan.StepSource(step); source != nil {
			priority = append(priority, escrowfile.PreferSharing(source.Sharing))
		}
	}
	file, err := escrowfile.Select(dr.Infof, s.EscrowPath, append(priority, preferences...)...)
	dr.EscrowDir, dr.EscrowContent = s.EscrowPath, file.Content
	picked := *s
	picked.Escrow, picked.EscrowPath = file.Content, file.Path
	return &picked, err
}
