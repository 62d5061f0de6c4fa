package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// This file selects the plan for a restore: one that has begun, another that matches the caller's evidence, or a new
// one. restore_begun.go handles the first case, and restore_steps.go drafts the steps.

// A Restore is the request for [Drafter.PlanRestore]. The fields are documented in package operator.
type Restore struct {
	Options    restore.Options
	Nodes      []string
	DKEK       *DKEKSource
	Threshold  int
	Reason     string
	NotLost    []string
	Expires    time.Duration
	NewCluster *NewCluster
}

// A restorer holds the working state of one call of [Drafter.PlanRestore].
type restorer struct {
	*Drafter
	Restore
	codes []nodecode.Code

	hasBegun bool // the nodes have switched, so they no longer report what their devices can hold

	// These fields are set by collectEvidence.
	evidence *restore.Result
	members  []plandoc.Member // the survivors, the new nodes, and the lost members
	devices  []api.Device     // of the remaining members, as far as they are known
	nodes    []fsm.RestoreNode
	joining  []fsm.NewMember
	host     *api.HostLog // nil if the nodes have their own log
	absent   []string     // the IDs of the members that stay although they do not respond

	laterEscrow string // describes the caller's escrow file of a DKEK that no evidence has, if any
}

// PlanRestore returns the plan that restores the cluster as q specifies. Unless the plan is done, the engine
// remains connected to the nodes of the restore; see [engine.Engine.BeginRestore].
func (dr *Drafter) PlanRestore(ctx context.Context, q Restore) (*engine.ReviewedPlan, error) {
	file := dr.Trust.File
	if hasFile := file != nil && file.Operators != nil && file.Cluster.ID != ""; !hasFile && q.NewCluster == nil {
		return nil, session.Invalidf("a restore requires an operator's cluster file: " +
			"specify it with --cluster or NODECTL_CLUSTER")
	}
	q.Expires = cmp.Or(q.Expires, fsm.MaxCeremonyTTL)
	if q.Expires < time.Minute || q.Expires > fsm.MaxCeremonyTTL {
		return nil, session.Invalidf("a restore must be valid for 1m to %s", words.Duration(fsm.MaxCeremonyTTL))
	}
	codes, err := parseDistinctCodes(q.Nodes)
	if err != nil {
		return nil, err
	}
	r := &restorer{Drafter: dr, Restore: q, codes: codes}
	if q.NewCluster != nil {
		if err := r.pinNewCluster(ctx); err != nil {
			return nil, err
		}
	}
	if err := r.locateEscrow(ctx); err != nil {
		return nil, err
	}

	for _, code := range codes {
		r.Options.Nodes = append(r.Options.Nodes, joiningMember(code).Endpoint)
	}
	pinned := dr.Trust.Members()
	if err := dr.BeginRestore(slices.Concat(pinned, clusterfile.SubtractMembers(r.Options.Nodes, pinned))); err != nil {
		return nil, err
	}
	p, err := r.selectPlan(ctx)
	if err == nil && p.RestoreTerms() != nil && p.State != api.PlanDone {
		return p, nil
	}
	endErr := dr.EndRestore()
	return p, cmp.Or(err, endErr)
}

// locateEscrow records where the caller's escrow file is, so that their share can be sent during any plan.
func (r *restorer) locateEscrow(ctx context.Context) (err error) {
	if r.DKEK != nil && r.DKEK.Escrow == nil {
		r.EscrowDir = r.DKEK.EscrowPath
		return nil
	}
	r.DKEK, err = r.pickEscrow(ctx, r.DKEK, isOpenRestore)
	return err
}

func isOpenRestore(p *engine.ReviewedPlan) bool { return p.RestoreTerms() != nil && p.Refusal == nil }

func (r *restorer) selectPlan(ctx context.Context) (*engine.ReviewedPlan, error) {
	if begun, err := r.findBegunPlan(ctx); begun != nil || err != nil {
		return begun, err
	}
	p, err := r.planFromEvidence(ctx)
	if err != nil {
		// The nodes may have switched meanwhile. Their evidence is then missing, or is already the restored state.
		if begun := r.awaitBegunPlan(ctx); begun != nil {
			return begun, nil
		}
	}
	return p, err
}

// planFromEvidence returns the posted plan that the caller's evidence results in, or else a new plan.
func (r *restorer) planFromEvidence(ctx context.Context) (*engine.ReviewedPlan, error) {
	if err := r.collectEvidence(ctx); err != nil {
		return nil, err
	}
	plans, err := r.ListPlans(ctx)
	if err != nil {
		return nil, err
	}
	plans = slices.DeleteFunc(plans, func(p *engine.ReviewedPlan) bool {
		// The author may be waiting for the caller, although they differ about the current operators.
		isWaiting := p.State == api.PlanRunning && !p.Mine
		return (p.Refusal != nil && !isWaiting) || !gate.AwaitsRestore(r.Session, p.Plan)
	})
	p, err := r.findMatchingPlan(ctx, plans)
	if p == nil && err == nil {
		p, err = r.newPlan(ctx)
	}
	if err != nil {
		return nil, err
	}
	// The other approvers of a plan that the caller abandons must not continue to wait for it.
	if i := slices.IndexFunc(plans, func(o *engine.ReviewedPlan) bool { return o.Approved && o.ID != p.ID }); i >= 0 {
		p.Supersede(plans[i])
	}
	return p, nil
}

// isGivenUp reports whether the request names m as lost or stolen.
func (r *restorer) isGivenUp(m api.Endpoint) bool {
	names := slices.Concat(r.Options.Lost, r.Options.Stolen)
	return slices.Contains(names, m.Name) || slices.Contains(names, m.ID)
}

// findMatchingPlan returns the oldest of plans that the caller's own evidence and request result in, or nil. If there
// is none, and another operator is running a different restore, it returns an error that describes the difference.
func (r *restorer) findMatchingPlan(ctx context.Context, plans []*engine.ReviewedPlan) (*engine.ReviewedPlan, error) {
	var conflictErr error
	for _, p := range slices.Backward(plans) {
		own, err := r.compareWithPlan(ctx, p)
		if err == nil {
			r.SetRestore(p, own)
			r.AddForecast(ctx, p)
			return p, nil
		}
		if p.State == api.PlanRunning && !p.Mine {
			conflictErr = fmt.Errorf("cannot join plan %.16s of %s: %w", p.ID, p.Author, err)
		}
	}
	return nil, cmp.Or(ctx.Err(), conflictErr)
}

// compareWithPlan drafts the restore with the terms that the author of p was free to choose, and returns an error
// unless the result is p.
func (r *restorer) compareWithPlan(ctx context.Context, p *engine.ReviewedPlan) (*engine.LocalRestore, error) {
	const hint = "compare the node codes, files and options with the author, who can also cancel the plan"
	isSameMember := func(planned, own plandoc.Member) bool {
		if !own.Joins {
			own.Address = planned.Address // the operators may reach a pinned member at different addresses
		}
		return planned == own
	}
	if !slices.EqualFunc(p.Doc.Members, r.members, isSameMember) {
		// Each state has its own list of members, so other evidence is the more likely cause.
		err := r.evidence.ExplainDifference(p.RestoreTerms().Heads)
		if d, ok := errors.AsType[*restore.DifferenceError](err); ok && len(d.AuthorOnly)+len(d.CallerOnly) > 0 {
			return nil, err
		}
		return nil, hints.Wrap(hint, errors.New("it has other new, lost or stolen nodes or devices than your request"))
	}

	statement, err := fsm.ParseRestoreStatement(p.RestoreTerms().Statement)
	if err != nil {
		return nil, err
	}
	choice := authorChoice{time: statement.Time, expires: statement.Expires, reason: statement.Reason}
	choice.isRekeyDue = p.RestoreTerms().RekeyDue
	if r.laterEscrow != "" && !choice.isRekeyDue {
		return nil, hints.Wrap("have the author cancel the plan, and start the restore yourself",
			fmt.Errorf("it continues with a DKEK that was replaced, as %s shows", r.laterEscrow))
	}
	if reshare := plan.FindTerms[*plan.Reshare](p.Steps); reshare != nil {
		choice.source = reshare.From
	}
	own, err := r.draftWithSettings(ctx, choice)
	if err != nil {
		return nil, err
	}
	if own.Restore.Statement.State != statement.State {
		return nil, r.evidence.ExplainDifference(p.RestoreTerms().Heads)
	}
	if err := gate.CheckRestore(p.Plan, own.Restore.Statement, own.Restore.State); err != nil {
		return nil, hints.Wrap(hint, err)
	}
	if terms := p.RestoreTerms(); terms.Hosted != (r.host != nil) || !slices.Equal(terms.Absent, r.absent) {
		return nil, hints.Wrap(hint, errors.New("it has another kind of log or other absent members than you have found"))
	}
	isSameStep := func(planned *plan.Step, terms plan.Terms) bool { return reflect.DeepEqual(planned.Terms, terms) }
	if !slices.EqualFunc(p.Steps[1:], own.Steps[1:], isSameStep) || !slices.Equal(p.Doc.NotLost, own.NotLost) {
		return nil, hints.Wrap(hint, errors.New("its steps after the restore differ from yours"))
	}
	return own.Restore, nil
}

// newPlan returns a plan with the caller as its author.
func (r *restorer) newPlan(ctx context.Context) (*engine.ReviewedPlan, error) {
	now := time.Now()
	choice := authorChoice{time: now.UnixMilli(), expires: now.Add(r.Expires).UnixMilli(), reason: r.Reason}
	choice.isRekeyDue = r.laterEscrow != ""
	draft, err := r.draftWithSettings(ctx, choice)
	if err != nil {
		return nil, err
	}
	p, err := r.NewPlan(ctx, draft)
	if err != nil {
		return nil, err
	}
	// Another operator can start while the caller reads the review.
	p.BeforeApproval = func(ctx context.Context) error { return r.CheckNoOlderRestore(ctx, p) }
	return p, nil
}
