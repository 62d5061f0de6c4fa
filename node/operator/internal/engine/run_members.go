package engine

import (
	"cmp"
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// This file has the runners that remove a member, provision a device and reshare. A runner's done method reports
// whether one member shows the step's result, and its do method executes the step for the plan's author.
// A do method sends its requests through r.verbsFor(step), which provides the operator commands and approves their
// ceremonies as part of the step.

// removeRunner removes a member from the cluster. If the member was stolen, its device is also recorded as lost.
type removeRunner struct {
	*plan.Remove
	pinUpdater
}

func (s *removeRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	m, _ := step.Plan.Member(s.Node)
	st, err := v.status(ctx)
	// A removed member's device becomes a former device. Open is non-zero until its fate has been recorded.
	deviceRecorded := !m.Stolen || wire.LastFormerDevice(st, m.ID).Open == 0
	return err == nil && !wire.IsMember(st, m.ID) && deviceRecorded, err
}

func (s *removeRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, err error) {
	m, _ := step.Plan.Member(s.Node)
	if m.Stolen {
		return none, r.verbsFor(step).RemoveStolen(ctx, m.Endpoint, step.Plan.Doc.Reason)
	}
	if err := r.checkRemovalApproved(step); err != nil {
		return none, err
	}
	// Unless the plan accepts the loss of keys, simulate the remaining steps and check that none would be lost.
	// r.Gate checks a step when it signs the step's ceremony. This step has no ceremony, so it is checked here.
	remaining := step.Plan.Steps[step.Index:]
	checkNoKeyLost := func(st api.Status) error {
		return verify.NoKeyLost(r.projectProtections(ctx, st, remaining), m.Name)
	}
	if !s.AcceptLoss {
		if err := r.Gate.AwaitMajorityStatus(ctx, checkNoKeyLost); err != nil {
			return none, err
		}
	}
	// Record the member first, because the RemoveMember call below may never be reached. With embedded nodes,
	// checkHostReady makes the step wait for the host program, which may meanwhile remove the member itself, together
	// with its Raft server.
	r.RecordRemovedMember(ctx, m)
	if err := r.checkHostReady(ctx, m); err != nil {
		return none, err
	}
	_, err = r.verbsFor(step).RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID})
	if causes.FromError(err) != api.CauseLastCopy {
		return none, err
	}
	if !s.AcceptLoss {
		// The node knows nothing of the devices that the plan has yet to provision, which may take over the keys of a
		// dead member. It has just inspected the members, so its status may show a loss that the check above missed.
		if plan.FindTerms[*plan.Provision](remaining) == nil {
			return none, err
		}
		st, err := r.Client.ClusterStatus(ctx)
		if err != nil {
			return none, err
		}
		if err := checkNoKeyLost(st); err != nil {
			return none, err
		}
	}
	_, err = r.verbsFor(step).RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID, AcceptLastCopy: true})
	return none, err
}

// checkRemovalApproved returns a [plan.WaitingError] until enough operators have approved the plan. The nodes let one
// operator remove a member, but a removal is permanent, and a member that does not respond may only be stopped.
func (r *Run) checkRemovalApproved(step *plan.Step) error {
	// An earlier ceremony of the operators has completed, so they have approved. Their programs may have exited since,
	// and restarted nodes no longer have their reports. A permit does not count, because it requires dual control.
	neededApprovals := func(s *plan.Step) bool { return s.Ceremony != 0 && s.Ceremony != fsm.CeremonyPermit }
	if slices.ContainsFunc(step.Plan.Steps[:step.Index], neededApprovals) {
		return nil
	}
	_, err := r.collectApprovals(step, r.howToApprove())
	return err
}

// pinUpdater implements [participatoryRunner] for the runners that add or remove a member.
type pinUpdater struct{}

// participate updates the pinned members, the operator's locally verified member list, so that the list is current
// before the local journal records the step as done.
func (pinUpdater) participate(ctx context.Context, r *Run, _ *plan.Step) error {
	if _, err := r.RefreshPinsAndIdentify(ctx); err != nil {
		return err
	}
	return r.acceptMembers()
}

// provisionRunner loads the DKEK, and then the keys, into a member's device.
type provisionRunner struct{ *plan.Provision }

func (s *provisionRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	st, err := v.status(ctx)
	if wire.MemberDevice(st, s.Node).State == api.DeviceFormer {
		return true, err // the device has the former DKEK, and only the Refill step of a rekey may erase it
	}
	// IsProvisioned requires the current DKEK, so it becomes false again if a later step of the plan deals a new one.
	// This step must stay done, so it also counts as done once that rekey is past its dealing. AfterNewDKEK marks the
	// steps that follow the creation of a new DKEK, and Doc.KCV identifies the DKEK with which the plan started.
	rekeyFollows := !step.AfterNewDKEK && step.Plan.Steps[len(step.Plan.Steps)-1].AfterNewDKEK
	return wire.IsProvisioned(st, s.Node) ||
		(rekeyFollows && wire.IsRekeyStepDone(st, step.Plan.Doc.KCV, api.RekeyDeal)), err
}

func (s *provisionRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	status, err := r.Client.DKEKStatus(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	q := api.ReplaceRequest{Node: s.Node, NewDKEK: status.Rekey != nil, CeremonyTerms: r.termsFor(step)}
	return r.verbsFor(step).ReplaceDevice(ctx, q)
}

// reshareRunner deals new shares of the current DKEK.
type reshareRunner struct{ *plan.Reshare }

func (s *reshareRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	st, err := v.status(ctx)
	// The current sharing must be newer than the one with which the plan started, and match the step's terms.
	return st.DKEK.Epoch > step.Plan.Doc.Epoch && s.MatchesSharing(st.DKEK), err
}

func (s *reshareRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	q := api.ReshareRequest{Holders: s.Holders, Threshold: s.Threshold, CeremonyTerms: r.termsFor(step)}
	q.At = s.From.Parts() // the nodes at which files are entered, if the DKEK comes from files
	return r.verbsFor(step).Reshare(ctx, q)
}

// RemovedMembersJournal returns the journal that records, by name and by ID, the members that the caller has removed. A
// later plan needs the key of such a member, so that the other operators can drop it from their cluster files.
func (e *Engine) RemovedMembersJournal(ctx context.Context) (journal.Journal, error) {
	_, own, err := e.Signer(ctx)
	if err != nil {
		return journal.Journal{}, err
	}
	return e.journals.Journal(own, "removed"), nil
}

// RecordRemovedMember writes m to the [Engine.RemovedMembersJournal]. A failure only causes a warning, because a full
// disk must not delay the removal.
func (e *Engine) RecordRemovedMember(ctx context.Context, m plandoc.Member) {
	if err := e.writeRemovedMember(ctx, m); err != nil {
		e.Warnf("%v; the other operators may have to %s", err, hints.For(cause.ClusterFileOutdated))
	}
}

func (e *Engine) writeRemovedMember(ctx context.Context, m plandoc.Member) error {
	j, openErr := e.RemovedMembersJournal(ctx)
	// The name and ID come from a node, which must not be able to choose the file's path.
	if err := cmp.Or(fsm.ValidateName(m.Name), fsm.ValidateName(m.ID)); err != nil {
		return err
	} else if openErr != nil {
		return openErr
	}
	if err := j.CreateDir(); err != nil {
		return err
	}
	if err := journal.Write(j, "member-"+m.Name, m); err != nil {
		return err
	}
	return journal.Write(j, "member-"+m.ID, m)
}
