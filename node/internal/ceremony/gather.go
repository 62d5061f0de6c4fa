package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// gathering is what this node has gathered for a device: releases, each checked
// and sealed again.
type gathering struct {
	*dkek.Gather
	sharing *dkek.Sharing
	own     *dkek.Bundle // wiped with the gathering
}

func (g *gathering) wipe() {
	if g.own != nil {
		g.own.Wipe()
	}
}

// gather fetches the releases of the wanted holders, or of any t if wanted is nil. It returns
// the quorum when all its releases are good.
func (r *runner) gather(ctx context.Context, view *fsm.View, a *approval.Approved, sharing *dkek.Sharing, wanted []dkek.NodeID) ([]dkek.NodeID, error) {
	key := r.all.key(r.id)
	if key == nil {
		return nil, ErrLost
	}
	if r.gathered == nil {
		g, err := dkek.NewGather(sharing, key)
		if err != nil {
			return nil, err
		}
		r.gathered = &gathering{Gather: g, sharing: sharing}
	}
	free := wanted == nil
	if free {
		wanted = r.candidates(&sharing.Plan)
	}
	var errs []error
	for i, holder := range wanted {
		good := r.gathered.Good()
		if free && len(good) >= sharing.Plan.Threshold {
			break
		}
		if slices.Contains(good, holder) {
			continue
		}
		r.say(fmt.Sprintf("gathering shares: %d of %d", min(i, sharing.Plan.Threshold), sharing.Plan.Threshold))
		if err := r.gatherOne(ctx, view, a, sharing, holder); err != nil {
			errs = append(errs, fmt.Errorf("share of %s: %w", r.all.nameOf(view, holder), err))
			if ctx.Err() != nil {
				return nil, ctx.Err()
			}
		}
	}
	if free {
		quorum, err := r.gathered.Quorum()
		if err != nil {
			return nil, errors.Join(append(errs, err)...)
		}
		return sorted(quorum), nil
	}
	if len(errs) > 0 {
		return nil, r.giveUp(errors.Join(errs...))
	}
	return sorted(wanted), nil
}

// giveUp ends the ceremony if a node has signed and sent something else than it committed to:
// it would answer the same again.
func (r *runner) giveUp(err error) error {
	var refused *dkek.ShareError
	if errors.As(err, &refused) {
		return &approval.Failure{Detail: err.Error()}
	}
	return fmt.Errorf("node: %w", err)
}

// candidates are the holders, this node first: its own share need not travel.
func (r *runner) candidates(plan *dkek.Plan) []dkek.NodeID {
	var ids []dkek.NodeID
	if plan.HolderIndex(r.node.ID()) >= 0 {
		ids = append(ids, r.node.ID())
	}
	for _, h := range plan.Holders {
		if h.Node != r.node.ID() {
			ids = append(ids, h.Node)
		}
	}
	return ids
}

func (r *runner) gatherOne(ctx context.Context, view *fsm.View, a *approval.Approved, sharing *dkek.Sharing, holder dkek.NodeID) error {
	if holder == r.node.ID() {
		bundle, _, err := r.all.shares.Bundle(share.NameOf(&sharing.Plan), sharing.Hash())
		if err != nil {
			return err
		}
		if err := r.gathered.AddOwn(bundle); err != nil {
			bundle.Wipe()
			return err
		}
		r.gathered.own = bundle
		return nil
	}
	info, err := a.Transcript(fsm.ReleaseGather, holder, r.node.ID(), sharing.Hash())
	if err != nil {
		return err
	}
	sealed, err := r.all.askForShare(ctx, view, MethodRelease, a, sharing.Plan.Holders[sharing.Plan.HolderIndex(holder)], info)
	if err != nil {
		return err
	}
	if err := r.gathered.Add(holder, *sealed, info); err != nil {
		if liar := fmt.Sprintf("%s: %v", r.all.nameOf(view, holder), err); !slices.Contains(r.liars, liar) {
			r.liars = append(r.liars, liar)
		}
		return err
	}
	return nil
}

func sorted(ids []dkek.NodeID) []dkek.NodeID {
	out := slices.Clone(ids)
	slices.SortFunc(out, func(a, b dkek.NodeID) int { return bytes.Compare(a[:], b[:]) })
	return out
}
