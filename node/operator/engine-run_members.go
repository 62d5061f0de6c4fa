package operator

import (
	"cmp"
	"context"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
)

type removeRunner struct{ *removeStep }

func (s *removeRunner) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	m, _ := at.plan.member(s.Node)
	st, err := v.status(ctx)
	return err == nil && !isMember(st, m.ID) && (!m.Stolen || lastDeviceOf(st, m.ID).Open == 0), err
}

func (s *removeRunner) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, err error) {
	m, _ := at.plan.member(s.Node)
	if m.Stolen {
		return none, r.verbsFor(at).removeStolen(ctx, m.Endpoint, at.plan.doc.Reason)
	}
	if !s.AcceptLoss { // this step has no ceremony, and so no guard
		err = r.gate.checkAtMajority(ctx, func(st api.Status) error {
			return refuseLostKeys(r.project(ctx, st, at.plan.steps[at.index:]), m.Name)
		})
		if err != nil {
			return none, err
		}
	}
	r.rememberRemoved(ctx, m)
	_, err = r.verbsFor(at).RemoveMember(ctx, api.MemberRemoveRequest{Node: m.ID})
	return none, err
}

// attend updates the pins before the journal has the step as done.
func (s *removeRunner) attend(ctx context.Context, r *planRun, _ *planned) error {
	if _, err := r.preparePlans(ctx); err != nil {
		return err
	}
	return r.acceptMembers()
}

type provisionRunner struct{ *provisionStep }

func (s *provisionRunner) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	st, err := v.status(ctx)
	refilledLater := !at.rekeyed && at.plan.steps[len(at.plan.steps)-1].rekeyed
	return isFilled(st, s.Node) || refilledLater && rekeyIsPast(st, at.plan.doc.KCV, api.RekeyDeal), err
}

func (s *provisionRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	now, err := r.client.DKEKStatus(ctx)
	if err != nil {
		return api.Ceremony{}, err
	}
	q := api.ReplaceRequest{Node: s.Node, NewDKEK: now.Rekey != nil, CeremonyTerms: at.ceremonyTerms()}
	return r.verbsFor(at).ReplaceDevice(ctx, q)
}

type reshareRunner struct{ *reshareStep }

func (s *reshareRunner) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	st, err := v.status(ctx)
	return st.DKEK.Epoch > at.plan.doc.Epoch && s.inForce(st.DKEK), err
}

func (s *reshareRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	q := api.ReshareRequest{Holders: s.Holders, Threshold: s.Threshold, CeremonyTerms: at.ceremonyTerms()}
	return r.verbsFor(at).Reshare(ctx, q)
}

// removedMembers returns the records of members that the caller has removed, by name and by ID. A later plan needs the
// key of such a member, so that the other operators can drop it from their cluster files.
func (e *engine) removedMembers(ctx context.Context) (journal, error) {
	_, own, err := e.signer(ctx)
	if err != nil {
		return journal{}, err
	}
	return e.journals.of(own, "removed"), nil
}

// rememberRemoved only warns of a failure: a full disk must not delay the removal.
func (e *engine) rememberRemoved(ctx context.Context, m plandoc.Member) {
	j, err := e.removedMembers(ctx)
	if bad := cmp.Or(fsm.CheckName(m.Name), fsm.CheckName(m.ID)); bad != nil { // a node must not choose the path
		err = bad
	} else if err == nil {
		err = j.create()
	}
	for _, name := range []string{m.Name, m.ID} {
		if err == nil {
			err = writeRecord(j, "member-"+name, m)
		}
	}
	if err != nil {
		e.warn("%v; the other operators may have to run nodectl cluster refresh", err)
	}
}
