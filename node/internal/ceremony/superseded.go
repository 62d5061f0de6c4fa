package ceremony

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// retryIfSuperseded runs a check that asks holders about their shares. If it fails and a reshare has ended meanwhile, it is
// repeated with the new state. The error is that of a crash point.
func (c *Manager) retryIfSuperseded(ctx context.Context, view *fsm.View, passes func(*fsm.View) bool) error {
	for again := true; again; view, again = c.latestViewIfSuperseded(ctx, view) {
		if err := c.node.Failpoint(ctx, "viewed"); err != nil || passes(view) {
			return err
		}
	}
	return nil
}

// latestViewIfSuperseded returns the newest state if other shares have come into force since a view. Holders then erase the shares
// that the view has in force, so their answers about those mean nothing.
func (c *Manager) latestViewIfSuperseded(ctx context.Context, view *fsm.View) (*fsm.View, bool) {
	then, ok := view.ProvenSharing()
	if !ok {
		return nil, false
	}
	current, err := c.node.LatestView(ctx)
	if err != nil {
		return nil, false
	}
	now, ok := current.ProvenSharing()
	return current, ok && now.Ref() != then.Ref()
}

// explainConflict adds advice to the refusal of an Open whose source was superseded after the view. Such an Open cannot
// be repeated here, since a recipient signs only one entry for the ID of a ceremony.
func (c *Manager) explainConflict(ctx context.Context, view *fsm.View, o *fsm.CeremonyRequest, err error) error {
	refused, ok := errors.AsType[*fsm.Error](err)
	if !ok || refused.Code != fsm.Conflict || o.Source == (fsm.SharingRef{}) {
		return err
	}
	if _, ok := c.latestViewIfSuperseded(ctx, view); !ok {
		return err
	}
	const advice = "; meanwhile other shares came into force: open it again"
	return &fsm.Error{Code: refused.Code, Message: refused.Message + advice}
}
