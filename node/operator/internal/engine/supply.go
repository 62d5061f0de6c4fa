package engine

import (
	"context"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// A sole node with hardware does not store the DKEK, so the people who follow a plan supply it from their escrow files.

// HasSoleHardwareNode reports whether members is a single node with hardware.
func HasSoleHardwareNode(members []plandoc.Member) bool {
	return len(members) == 1 && !devicekind.Named(members[0].DeviceKind).Software
}

// useEscrowOptions makes the session use the escrow files and keys that the plan's options specify.
func (r *Run) useEscrowOptions() (restore func()) {
	previous := r.Escrow
	dirs := slices.DeleteFunc([]string{r.options.Folder, r.EscrowDir}, func(dir string) bool { return dir == "" })
	r.Escrow = session.EscrowSource{Dirs: slices.Compact(append(dirs, previous.Dirs...)), Keys: previous.Keys}
	if create := plan.FindTerms[*plan.Create](r.plan.Steps); create != nil && create.From != nil {
		r.Escrow.ImportedKCV = create.From.KCV
	} else if r.plan.Backup != nil { // the plan finishes a rebuild
		r.Escrow.ImportedKCV = r.plan.Doc.KCV
	}
	if r.options.EscrowKeys != nil {
		r.Escrow.Keys = r.options.EscrowKeys
	}
	return func() { r.Escrow = previous }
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
	existing := slices.DeleteFunc(slices.Clone(r.plan.Doc.Members), func(m plandoc.Member) bool { return m.Joins })
	reshare, isReshare := step.Terms.(*plan.Reshare)
	mayBeNeeded := HasSoleHardwareNode(existing) || (isReshare && reshare.Threshold == 1)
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
