package engine

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/journal"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verify"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// removeRunner removes a member from the cluster.
type removeRunner struct {
	*plan.Remove
	pinUpdater
}

func (s *removeRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	m, _ := step.Plan.Member(s.Node)
	st, err := v.status(ctx)
	deviceRecorded := !m.Stolen || wire.LastFormerDevice(st, m.ID).Open == 0 // no device waits to be recorded as lost
	return err == nil && !wire.IsMember(st, m.ID) && deviceRecorded, err
}

func (s *removeRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, err error) {
	m, _ := step.Plan.Member(s.Node)
	if m.Stolen {
		return none, r.verbsFor(step).RemoveStolen(ctx, m.Endpoint, step.Plan.Doc.Reason)
	}
	if !s.AcceptLoss { // checked here because the step has no ceremony for the gate to check
		err = r.Gate.AwaitMajorityStatus(ctx, func(st api.Status) error {
			return verify.NoKeyLost(r.project(ctx, st, step.Plan.Steps[step.Index:]), m.Name)
		})
		if err != nil {
			return none, err
		}
	}
	r.RecordRemovedMember(ctx, m) // record first, because a host may remove the member together with its server
	if err := r.checkHostReady(ctx, m); err != nil {
		return none, err
	}
	_, err = r.verbsFor(step).RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID})
	if s.AcceptLoss && causes.FromError(err) == api.CauseLastCopy {
		_, err = r.verbsFor(step).RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID, AcceptLastCopy: true})
	}
	return none, err
}

// pinUpdater implements [participatoryRunner] for the runners that add or remove a member.
type pinUpdater struct{}

// participate updates the pins, so that they are current before the journal records the step as done.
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
		return true, err // the device has the former DKEK, and only a Refill step may erase it
	}
	// After a later Deal step the device no longer has the current DKEK, but this step must stay done.
	refilledLater := !step.AfterNewDKEK && step.Plan.Steps[len(step.Plan.Steps)-1].AfterNewDKEK
	return wire.IsProvisioned(st, s.Node) ||
		(refilledLater && wire.IsRekeyStepDone(st, step.Plan.Doc.KCV, api.RekeyDeal)), err
}

func (s *provisionRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	now, err := r.Client.DKEKStatus(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	q := api.ReplaceRequest{Node: s.Node, NewDKEK: now.Rekey != nil, CeremonyTerms: step.CeremonyTerms()}
	return r.verbsFor(step).ReplaceDevice(ctx, q)
}

// reshareRunner deals new shares of the current DKEK.
type reshareRunner struct{ *plan.Reshare }

func (s *reshareRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	st, err := v.status(ctx)
	return st.DKEK.Epoch > step.Plan.Doc.Epoch && s.MatchesSharing(st.DKEK), err
}

func (s *reshareRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	q := api.ReshareRequest{Holders: s.Holders, Threshold: s.Threshold, CeremonyTerms: step.CeremonyTerms()}
	q.At = s.From.Parts()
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
	j, err := e.RemovedMembersJournal(ctx)
	if nameErr := cmp.Or(fsm.ValidateName(m.Name), fsm.ValidateName(m.ID)); nameErr != nil {
		err = nameErr // the name and ID come from a node, which must not be able to choose the file's path
	} else if err == nil {
		err = j.CreateDir()
	}
	for _, name := range []string{m.Name, m.ID} {
		if err == nil {
			err = journal.Write(j, "member-"+name, m)
		}
	}
	if err != nil {
		e.Warnf("%v; the other operators may have to run nodectl cluster refresh", err)
	}
}
