package engine

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A sole node with hardware does not store the DKEK, so the people who follow a plan supply it from their escrow files.

// HasSoleHardwareNode reports whether members is a single node with hardware.
func HasSoleHardwareNode(members []plandoc.Member) bool {
	return len(members) == 1 && !devicekind.Named(members[0].DeviceKind).Software
}

// useEscrowOptions makes the session use the escrow files and keys that the plan's options specify.
func (e *Engine) useEscrowOptions(p *ReviewedPlan, options Options) (restore func()) {
	previous := e.Escrow
	dirs := slices.DeleteFunc([]string{options.Folder, e.EscrowDir}, func(dir string) bool { return dir == "" })
	e.Escrow.Dirs = slices.Compact(append(dirs, previous.Dirs...))
	if create := plan.FindTerms[*plan.Create](p.Steps); create != nil && create.From != nil {
		e.Escrow.ImportedKCV = create.From.KCV
	} else if p.RestoresNewCluster() { // the escrow files are those of the previous cluster
		e.Escrow.ImportedKCV = p.Doc.KCV
	}
	if options.EscrowKeys != nil {
		e.Escrow.Keys = options.EscrowKeys
	}
	return func() { e.Escrow = previous }
}

// CheckCanSupplyDKEK returns an error if the remaining steps of the caller's own plan need a DKEK that the node does
// not store, the caller is the only person in its escrow, and their file or key is missing. The first such step would
// otherwise leave an approved ceremony behind.
func (e *Engine) CheckCanSupplyDKEK(ctx context.Context, p *ReviewedPlan, options Options) error {
	isSetup := plan.FindTerms[*plan.Create](p.Steps) != nil
	if !p.Mine || p.Refusal != nil || isSetup || !beginsWithSoleHardwareNode(p.Plan) {
		return nil
	}
	if e.isRestoring() {
		return nil // the node has no status of the DKEK until it has switched
	}
	needsSupply := func(step *plan.Step) bool {
		return step.Index >= p.Done && safety.UsesDKEK(step.Ceremony) && plan.StepSource(step) == nil
	}
	if !slices.ContainsFunc(p.Steps, needsSupply) {
		return nil
	}
	d, err := e.Client.DKEKStatus(e.WithTrace(ctx))
	if err != nil {
		return err
	}
	isOnlyPerson := d.Escrow != nil && slices.Equal(d.Escrow.People, []string{p.Author})
	if d.SoleShare != api.SoleShareWithheld || !isOnlyPerson {
		return nil
	}

	restoreEscrow := e.useEscrowOptions(p, options)
	defer restoreEscrow()
	err = localfile.CheckCanSupply(ctx, e.Session, d.KCV)
	if errors.Is(err, localfile.ErrNoEscrowFile) {
		return session.NewBlocked(session.GuardEscrow,
			"run the same command again with --dir DIR --identity KEYFILE, where DIR has your escrow file", err)
	}
	return err
}

// beginsWithSoleHardwareNode is like [HasSoleHardwareNode], for the members that the cluster has before p.
func beginsWithSoleHardwareNode(p *plan.Plan) bool {
	joins := func(m plandoc.Member) bool { return m.Joins }
	return HasSoleHardwareNode(slices.DeleteFunc(slices.Clone(p.Doc.Members), joins))
}

// checkCanVerifyEscrow refuses to set up a sole node with hardware unless the author can verify their own escrow
// file, which will be the only copy outside the device.
func (r *Run) checkCanVerifyEscrow() error {
	isSetup := plan.FindTerms[*plan.Create](r.plan.Steps) != nil
	if !isSetup || !HasSoleHardwareNode(r.plan.Doc.Members) {
		return nil
	}
	escrow := plan.FindTerms[*plan.Escrow](r.plan.Steps[r.nextStep:])
	if escrow == nil || !r.isAuthor() || r.options.EscrowKeys != nil {
		return nil
	}
	if !slices.ContainsFunc(escrow.People, func(p api.EscrowPerson) bool { return p.Name == r.plan.Author }) {
		return nil
	}
	return hints.Wrap("fetch your escrow key, and pass it with --identity KEYFILE",
		errors.New("your escrow file must be verified, because a sole node with hardware does not store the DKEK, "+
			"but your escrow key was not found"))
}

// supplyAsApprover contributes the share of a caller who is not the author to the ceremony that they signed for step.
// The author does so in [Run.awaitCeremony].
func (r *Run) supplyAsApprover(ctx context.Context, step *plan.Step) error {
	reshare, isReshare := step.Terms.(*plan.Reshare)
	mayBeNeeded := beginsWithSoleHardwareNode(r.plan.Plan) || (isReshare && reshare.Threshold == 1)
	if r.isAuthor() || !safety.UsesDKEK(step.Ceremony) || !mayBeNeeded {
		return nil
	}
	signed, err := r.readSignedStep(step)
	if err != nil || signed.Ceremony == "" {
		return err
	}
	c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
	if errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return nil
	} else if err != nil {
		return err
	}
	return r.verbsFor(step).SupplyIfNeeded(ctx, &c)
}
