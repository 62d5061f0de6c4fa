package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// A reshare that replaces lost shares, as in a restore, obtains the DKEK from escrow files, each of which contains one
// person's share. People can enter their files at the nodes. This file lets an operator send their share from their
// own machine instead.

// canSendShares reports whether nodes accept sent shares for step.
func canSendShares(step *plan.Step) bool {
	return plan.StepSource(step) != nil && step.Ceremony == fsm.CeremonyReshare
}

// ShareRecipient returns the name of the node to which Options.SendShare sends the caller's share during p, or the
// reason why no share can be sent. It verifies the caller's escrow file, and sends no request.
func (e *Engine) ShareRecipient(ctx context.Context, p *ReviewedPlan, options Options) (string, error) {
	i := slices.IndexFunc(p.Steps, canSendShares)
	if i < 0 {
		return "", errors.New("the plan has no step that accepts a sent share")
	}
	share, member, err := e.findOwnShare(ctx, p.Steps[i], options)
	if err == nil {
		_, err = share.Verify(ctx)
	}
	return member.Name, err
}

// findOwnShare returns the caller's file of the escrow that step names, and the one member that the plan designates
// for its share. It considers the file from which the caller has drafted a plan, and the files in their directory.
func (e *Engine) findOwnShare(
	ctx context.Context, step *plan.Step, options Options,
) (share localfile.EscrowFile, member plandoc.Member, _ error) {
	source := plan.StepSource(step) // source.People[i] enters their file at the node source.At[i]
	switch {
	case len(source.People) == 0:
		return share, member, errors.New("the plan uses share files, not escrow files")
	case len(source.At) != len(source.People):
		return share, member, errors.New("the plan requires several escrow files to be entered together on one node")
	case options.EscrowKeys == nil:
		return share, member, errors.New("your escrow key was not supplied")
	}
	keys, err := options.EscrowKeys(ctx)
	if err != nil {
		return share, member, err
	}

	dir := cmp.Or(e.EscrowDir, options.Folder)
	files, _ := escrowfile.List(dir)
	if drafted, err := escrowfile.Parse("your escrow file", e.EscrowContent); err == nil {
		files = slices.Insert(files, 0, drafted)
	}
	for _, f := range files {
		// The plan's author chooses source.Sharing, and could name an escrow of another DKEK that the caller holds.
		isPlanned := f.SharingHash().String() == source.Sharing && f.KCV() == source.KCV
		i := slices.Index(source.People, f.PersonName)
		if isPlanned && i >= 0 && escrowfile.PreferEncryptedTo(keys)(f) {
			member, err = receivingMember(step, source.At[i].Node)
			return localfile.EscrowFile{Name: f.Path, Content: f.Content, Identities: options.EscrowKeys}, member, err
		}
	}
	return share, member, fmt.Errorf("the plan uses the escrow files of %s (KCV %s, sharing %.16s), "+
		"and the directory %q has none of them for your escrow key (--dir, --identity)",
		strings.Join(source.People, ", "), source.KCV, source.Sharing, dir)
}

// receivingMember returns the member with this ID, provided that the ceremony of step will have an encryption key for
// that member. Only the holders of the new shares have one.
func receivingMember(step *plan.Step, id string) (plandoc.Member, error) {
	member, err := step.Plan.Member(id)
	if reshare, ok := step.Terms.(*plan.Reshare); ok && !slices.Contains(reshare.Holders, id) {
		return member, fmt.Errorf("node %s holds none of the new shares, so it accepts files only at its socket",
			member.Name)
	}
	return member, err
}

// sendShareIfRequested sends the caller's escrow share for the approved ceremony of step, if Options.SendShare is set.
// sent reports whether the node has a share. A permanent failure other than [gate.ErrPlanDiffers] only causes a
// warning, because the file can still be entered at the node. After a [plan.WaitingError], the call must be repeated.
func (r *Run) sendShareIfRequested(ctx context.Context, step *plan.Step, ceremony string) (sent bool, _ error) {
	if !r.options.SendShare || !canSendShares(step) {
		return false, nil
	}
	switch node, err := r.sendShare(ctx, step, ceremony); {
	case err == nil:
		r.Infof("sent your share to %s", node)
		return true, nil
	case errors.Is(err, &api.Error{Code: api.CodeExists}):
		r.Infof("node %s has already received a share", node)
		return true, nil
	case retry.IsTransient(err), ctx.Err() != nil:
		return false, err
	case errors.Is(err, gate.ErrPlanDiffers), errors.As(err, new(plan.WaitingError)):
		return false, err
	default:
		r.Warnf("your share was not sent: %v; enter the required escrow files at the nodes instead", err)
	}
	return false, nil
}

// sendShare encrypts the caller's share to the one node that the plan designates for it, sends it there, and returns
// the node's name.
func (r *Run) sendShare(ctx context.Context, step *plan.Step, ceremony string) (node string, _ error) {
	share, member, err := r.findOwnShare(ctx, step, r.options)
	if err != nil {
		return "", err
	}
	atMember := client.WithMember(ctx, member.Endpoint)
	c, err := r.Client.CeremonyShow(atMember, api.CeremonyQuery{ID: ceremony})
	if err != nil {
		return "", err
	}
	key, err := r.Gate.RecipientKey(ctx, c, step, member.ID)
	if err != nil {
		return "", err
	}
	// The node receives a partial, which is computed from the share: the XOR of the partials of all the people is
	// the DKEK. The encryption binds the partial to this ceremony's request (c.Open).
	sealed, err := share.SealPartial(ctx, plan.StepSource(step).People, key, fsm.HashCeremonyRequest(c.Open))
	if err == nil {
		_, err = r.Client.EscrowSend(atMember, api.EscrowSendRequest{Sealed: sealed})
	}
	return member.Name, err
}
