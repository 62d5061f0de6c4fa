package draft

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/restore"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file finds the plan of a restore that has already begun, and joins or finishes that plan.

// findBegunPlan returns the plan for the request if one of its nodes may have switched, and otherwise nil. Such a plan
// cannot be compared with the evidence, which a switch replaces. The caller must therefore have approved it earlier,
// or enough other operators must have signed its restore. A new cluster is the exception: see checkBegunNewCluster.
func (r *restorer) findBegunPlan(ctx context.Context) (*engine.ReviewedPlan, error) {
	plans, err := r.ListPlans(ctx)
	for _, p := range plans {
		isCurrent := gate.IsOfPinnedCluster(r.Session, p.Plan) && p.Doc.Incarnation >= r.Trust.Incarnation()
		if p.RestoreTerms() == nil || !isCurrent || !r.hasRequestedNodes(p) {
			continue
		}
		if !p.Approved && !p.IsRestoreSigned() {
			signed, err := r.awaitSignatures(ctx, p)
			if err != nil {
				return nil, err
			}
			if signed == nil {
				continue
			}
			p = signed
		}
		status := r.QueryRestore(ctx, p)
		if status.RolledBack {
			continue // the cluster needs another restore
		}
		if r.NewCluster != nil && !p.Approved && status.HasBegun() {
			if err := r.checkBegunNewCluster(ctx, p); err != nil {
				return nil, fmt.Errorf("cannot join plan %.16s of %s, which has begun: %w", p.ID, p.Author, err)
			}
		}
		switch {
		case p.State == api.PlanDone || p.Refusal != nil:
			if !status.Quorum && status.Switched > status.Nodes/2 { // they may have just restarted
				status = r.awaitQuorum(ctx, p, status)
			}
			if status.Quorum { // otherwise the cluster has failed again, or was never restored
				r.warnOfLaterBackups(p)
				return r.finishEndedPlan(ctx, p, status)
			}
		case status.HasBegun(), p.Approved && status.Silent > 0: // a node is silent while it reopens
			if r.hasFailedAgain(ctx, p, status) {
				continue // the caller has only missed the end of the plan
			}
			if err := r.checkRepeatsRequest(p, status); err != nil {
				return nil, err
			}
			r.warnOfLaterBackups(p)
			return p, r.SyncPlan(ctx, p)
		}
	}
	return nil, err
}

// awaitSignatures handles a plan that the caller has not approved, and whose restore has too few signatures. The nodes
// lose those when they switch or restart, until each signer posts theirs again. If the restore has begun, it therefore
// waits, and returns the plan with its signatures. Without them, it returns an error if the restored cluster is
// working, and otherwise nil, because an unsigned plan must not block a restore that is needed.
func (r *restorer) awaitSignatures(ctx context.Context, p *engine.ReviewedPlan) (*engine.ReviewedPlan, error) {
	isOpen := func(p *engine.ReviewedPlan) bool { return p.Refusal == nil && p.State != api.PlanDone }
	if !isOpen(p) || !r.QueryRestore(ctx, p).HasBegun() {
		return nil, nil
	}
	for deadline := time.Now().Add(electionTimeout); time.Now().Before(deadline); {
		if err := retry.Sleep(ctx, engine.PostInterval); err != nil {
			return nil, err
		}
		plans, err := r.ListPlans(ctx)
		if err != nil {
			return nil, err
		}
		if i := slices.IndexFunc(plans, func(o *engine.ReviewedPlan) bool { return o.ID == p.ID }); i >= 0 {
			p = plans[i]
		}
		if p.IsRestoreSigned() {
			return p, nil
		}
	}
	if status := r.QueryRestore(ctx, p); !isOpen(p) || !status.Quorum || status.RolledBack {
		return nil, nil
	}
	return nil, session.NewBlocked(session.GuardOrder,
		"ask the operators who have approved that plan to run their command again, and then repeat yours",
		fmt.Errorf("cannot join plan %.16s of %s, which has begun: the nodes no longer have its approvals", p.ID, p.Author))
}

// awaitBegunPlan is like [restorer.findBegunPlan], but waits if a node may have just switched to the new cluster.
// A node loses the posted plans when it switches, until their author posts them again.
func (r *restorer) awaitBegunPlan(ctx context.Context) *engine.ReviewedPlan {
	isMember := func(code nodecode.Code) bool {
		state, err := r.QuerySetupState(ctx, joiningMember(code).Endpoint, nil /* peers */)
		return err == nil && state.Member
	}
	for deadline := time.Now().Add(electionTimeout); ; {
		begun, _ := r.findBegunPlan(ctx) // the caller has a more specific error
		if begun != nil || r.NewCluster == nil || time.Now().After(deadline) {
			return begun
		}
		if !slices.ContainsFunc(r.codes, isMember) || retry.Sleep(ctx, time.Second) != nil {
			return nil
		}
	}
}

// electionTimeout is how long nodes that have switched may need to reopen and elect a leader.
const electionTimeout = 30 * time.Second

// hasFailedAgain reports whether the cluster that p has restored needs another restore: a majority has switched,
// but there is no quorum after the time that the nodes need to reopen and elect a leader.
func (r *restorer) hasFailedAgain(ctx context.Context, p *engine.ReviewedPlan, status engine.RestoreStatus) bool {
	if gate.AwaitsRestore(r.Session, p.Plan) {
		return false
	}
	return !r.awaitQuorum(ctx, p, status).Quorum && ctx.Err() == nil
}

// awaitQuorum updates status until it shows a quorum, for at most electionTimeout.
func (r *restorer) awaitQuorum(
	ctx context.Context, p *engine.ReviewedPlan, status engine.RestoreStatus,
) engine.RestoreStatus {
	for deadline := time.Now().Add(electionTimeout); !status.Quorum && time.Now().Before(deadline); {
		if retry.Sleep(ctx, time.Second) != nil {
			break
		}
		status = r.QueryRestore(ctx, p)
	}
	return status
}

// warnOfLaterBackups names the caller's backups that are too new for p, which has begun and can no longer include them.
func (r *restorer) warnOfLaterBackups(p *engine.ReviewedPlan) {
	paths, err := restore.FindLaterBackups(r.Session, r.Options, p.Doc, p.RestoreTerms().Heads)
	if err != nil {
		r.Warnf("cannot compare your backups with the restore that has begun: %v", err)
	}
	remedy := restoreAgainAdvice(p) + ", and restore again with that file"
	if r.NewCluster != nil {
		remedy = hints.For(cause.BackupMissedByNew)
	}
	for _, path := range paths {
		r.Warnf("the restore has begun without %s, which is newer, so its keys and revocations are missing; to add "+
			"them afterwards, %s", path, remedy)
	}
}

// hasRequestedNodes reports whether p lets the requested nodes join, and retains no member that the request gives up.
func (r *restorer) hasRequestedNodes(p *engine.ReviewedPlan) bool {
	remaining := plan.MemberEndpoints(p.RemainingMembers())
	for _, m := range clusterfile.SubtractMembers(remaining, r.Options.Nodes) { // those may have lost members' names
		if !clusterfile.ContainsMember(r.Trust.Members(), m) || r.isGivenUp(m) {
			return false
		}
	}
	return len(clusterfile.SubtractMembers(r.Options.Nodes, remaining)) == 0
}

// finishEndedPlan handles a plan whose restore has taken effect, and that is done, expired or cancelled. It returns
// p if that is done, and otherwise an ordinary plan for the remaining steps.
func (r *restorer) finishEndedPlan(
	ctx context.Context, p *engine.ReviewedPlan, status engine.RestoreStatus,
) (*engine.ReviewedPlan, error) {
	if err := r.PinRestore(ctx, p, status); err != nil {
		return nil, err
	}
	if err := r.checkRepeatsRequest(p, status); err != nil {
		return nil, err
	}
	if p.State == api.PlanDone {
		return p, r.SyncPlan(ctx, p)
	}
	// No ordinary step can admit a node that the cluster already lists, or replace the log of a held one.
	if status.Switched+status.Silent < status.Nodes {
		hint := hints.For(cause.RestoreCutShort)
		if p.RestoreTerms().Hosted {
			hint = hints.For(cause.HostRestoreCutShort)
		}
		return nil, session.NewBlocked(session.GuardObstacle, hint,
			fmt.Errorf("the restore has ended after only %d of its %d nodes had switched", status.Switched, status.Nodes))
	}
	if err := r.EndRestore(); err != nil {
		return nil, err
	}
	r.ReportQuarantinedVersions(ctx)
	change := ClusterChange{Reason: r.Reason, NotLost: r.NotLost, Expires: r.Expires}
	var escrow *plan.Escrow
	for _, step := range p.Steps {
		switch s := step.Terms.(type) {
		case *plan.Provision:
			m, _ := p.Member(s.Node)
			if err := r.checkDeviceRow(ctx, m.Endpoint); err != nil {
				return nil, err
			}
			change.Add = append(change.Add, m.Name)
		case *plan.Escrow:
			escrow = s
			r.Escrow.ImportedKCV = p.Doc.KCV // until then, only the original's files can supply a sole node
		case *plan.Reshare:
			change.Holders, change.Threshold = s.Holders, s.Threshold
			if s.From != nil {
				change.DKEK = r.DKEK
			}
		}
	}
	if len(change.Add)+len(change.Holders) == 0 {
		steps := []plan.Terms{&plan.Backup{}}
		return r.NewPlan(ctx, engine.Draft{Intention: restoreIntention, Reason: r.Reason, Steps: steps})
	}
	return r.planClusterChange(ctx, change, pendingSteps{firstEscrow: escrow, backup: true})
}

// checkDeviceRow returns an error if the cluster lists the device of m with a DKEK, but m does not confirm that the
// device is usable. The restored state describes m's previous device until m reports its new one, and retains the check
// value while the device is gone or locked. A plan that is drafted from that row would leave a blank device as it is.
func (r *restorer) checkDeviceRow(ctx context.Context, m api.Endpoint) error {
	st, _, err := r.Verbs.StatusFromOtherMember(ctx, api.Endpoint{}) // no member is excluded
	if err != nil || wire.MemberDevice(st, m.ID).KCV == "" {
		return err
	}
	live, err := r.Client.DeviceInfo(ctx, api.DeviceQuery{Node: m.ID})
	if err != nil {
		return cause.DeviceUnconfirmed.Wrap(fmt.Errorf("cannot check the device of %s: %w", m.Name, err), m.Name)
	}
	if !engine.IsDeviceUsable(live.Device) {
		return session.NewBlocked(session.GuardObstacle, hints.For(cause.DeviceUnconfirmed, m.Name),
			fmt.Errorf("the cluster lists the device of %s with a DKEK, but its state is %.32q", m.Name, live.State))
	}
	return nil
}

// checkRepeatsRequest returns an error if the request needs another state than the one that p installs. Resuming p, or
// reporting it as done, would suggest that the request had taken effect.
func (r *restorer) checkRepeatsRequest(p *engine.ReviewedPlan, status engine.RestoreStatus) error {
	option, remedy := r.findMissingOption(p)
	switch {
	case option == "":
		return nil
	case !status.HasBegun():
		return session.NewBlocked(session.GuardOrder, hints.For(cause.OtherRestoreApproved, p.ID),
			fmt.Errorf("you have approved a restore without %s, and a node that does not respond may have "+
				"switched to it", option))
	case p.State != api.PlanDone:
		return session.NewBlocked(session.GuardOrder,
			"to finish the restore, repeat the command without that option; afterwards, "+remedy,
			fmt.Errorf("the restore has already begun without %s", option))
	}
	return session.NewBlocked(session.GuardOrder, remedy,
		fmt.Errorf("the cluster has already been restored without %s", option))
}

// findMissingOption returns an option of the request that p does not reflect, and advice on how to get its effect once
// p is done. Both are empty if there is no such option.
func (r *restorer) findMissingOption(p *engine.ReviewedPlan) (option, remedy string) {
	terms := p.RestoreTerms()
	for _, name := range r.Options.Stolen {
		if !r.isStolenIn(p, name) {
			return "--stolen " + name, hints.For(cause.TheftNotRestored, words.ShellQuote(name))
		}
	}
	for _, name := range r.Options.Reinstate {
		if !slices.Contains(terms.Reinstate, name) && !slices.Contains(terms.Reinstate, "all") {
			return "--reinstate " + name, hints.For(cause.AccessNotReinstated)
		}
	}
	if base := r.Options.Base; base != "" && !restore.IsBase(base, terms.Heads, terms.BaseMembers) {
		return "--base " + base,
			"to go back to a backup of that state, " + restoreAgainAdvice(p) + ", and restore again with --base FILE"
	}
	return "", ""
}

// isStolenIn reports whether p treats the member that name identifies as stolen. The members of p do not suffice: they
// omit a signer of a backup that was removed earlier, and all members of a new cluster's original.
func (r *restorer) isStolenIn(p *engine.ReviewedPlan, name string) bool {
	if slices.Contains(p.RestoreTerms().Stolen, name) {
		return true
	}
	// A new node may have the name of the stolen member that it replaces.
	old := clusterfile.SubtractMembers(plan.MemberEndpoints(p.Doc.Members), r.Options.Nodes)
	named, err := trust.FindMember(old, name)
	isStolen := func(m plandoc.Member) bool { return m.Stolen && m.ID == named.ID }
	return err == nil && slices.ContainsFunc(p.Doc.Members, isStolen)
}
