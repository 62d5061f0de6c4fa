package engine

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// A rebuild imports the DKEK from escrow files, each of which contains one person's share. People normally enter their
// files at the nodes. This file lets an operator send their share from their own machine instead.

// sendShareIfRequested sends the caller's escrow share for the approved DKEK import of a rebuild, if Options.SendShare
// is set. sent reports whether the node has a share. A permanent failure other than [gate.ErrPlanDiffers] only causes a
// warning, because the file can still be entered at the node.
func (r *Run) sendShareIfRequested(ctx context.Context, step *plan.Step, ceremony string) (sent bool, _ error) {
	if !r.options.SendShare || r.plan.Backup == nil {
		return false, nil
	}
	switch node, err := r.sendShare(ctx, step, ceremony); {
	case err == nil:
		r.Infof("sent your share to %s", node)
		return true, nil
	case errors.Is(err, &api.Error{Code: api.CodeExists}):
		r.Infof("node %s has already received a share", node)
		return true, nil
	case retry.IsTransient(err) || ctx.Err() != nil || errors.Is(err, gate.ErrPlanDiffers):
		return false, err
	default:
		r.Warnf("your share was not sent: %v; enter the required escrow files at the nodes instead", err)
	}
	return false, nil
}

// sendShare encrypts the caller's share to the one node that the plan designates for it, sends it there, and returns
// the node's name.
func (r *Run) sendShare(ctx context.Context, step *plan.Step, ceremony string) (node string, _ error) {
	file, err := escrow.Parse(r.plan.Backup.Escrow)
	if err != nil {
		return "", err
	}
	source := plan.StepSource(step) // source.People[i] enters their file at the node source.At[i]
	i := slices.Index(source.People, file.PersonName)
	if i < 0 {
		return "", fmt.Errorf("the plan does not use the share of %s", file.PersonName)
	} else if len(source.At) != len(source.People) {
		return "", errors.New("the plan requires several escrow files to be entered together on one node")
	}
	member, _ := step.Plan.Member(source.At[i].Node)
	ctx = client.WithMember(ctx, member.Endpoint)
	c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: ceremony})
	if err != nil {
		return "", err
	}
	key, err := r.Gate.RecipientKey(c, step, member.ID)
	if err != nil {
		return "", err
	}
	// The node receives a partial, which is computed from the share: the XOR of the partials of all source.People is
	// the DKEK. The encryption binds the partial to this ceremony's request (c.Open).
	share := localfile.EscrowFile{Name: "escrow file", Content: r.plan.Backup.Escrow, Identities: r.options.EscrowKeys}
	sealed, err := share.SealPartial(ctx, source.People, key, fsm.HashCeremonyRequest(c.Open))
	if err == nil {
		_, err = r.Client.EscrowSend(ctx, api.EscrowSendRequest{Sealed: sealed})
	}
	return member.Name, err
}
