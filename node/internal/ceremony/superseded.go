package ceremony

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// This file handles a race between a reshare and any operation that queries the holders about their
// shares. The operation reads the current sharing from a view of the replicated state. If a reshare
// supersedes that sharing in the meantime, the holders erase their shares of it, and then
// truthfully report that they have none. This must not be mistaken for a loss of shares.

// retryIfSuperseded calls check with view. As long as check returns false and the current sharing
// of its view turns out to have been superseded, check is called again with the latest view.
//
// check must pass its own result to the caller by other means. retryIfSuperseded returns an error
// only if a test injects one at the failpoint.
func (m *Manager) retryIfSuperseded(ctx context.Context, view *fsm.View, check func(*fsm.View) bool) error {
	for {
		if err := m.node.Failpoint(ctx, "viewed"); err != nil {
			return err
		}
		if check(view) {
			return nil
		}
		latest, superseded := m.latestViewIfSuperseded(ctx, view)
		if !superseded {
			return nil
		}
		view = latest
	}
}

// latestViewIfSuperseded reports whether the sharing that is current in view has since been
// replaced, and if so returns the latest view. It reports false if view has no current sharing, or
// if the latest state cannot be read.
func (m *Manager) latestViewIfSuperseded(ctx context.Context, view *fsm.View) (*fsm.View, bool) {
	before, ok := view.ProvenSharing()
	if !ok {
		return nil, false
	}
	latest, err := m.node.LatestView(ctx)
	if err != nil {
		return nil, false
	}
	after, ok := latest.ProvenSharing()
	return latest, ok && after.Ref() != before.Ref()
}

// explainConflict annotates err, the error from committing the ceremony request req, which was
// built from view. If err is a conflict, req names a source sharing, and the current sharing has
// changed since view, the result advises opening the ceremony again. Otherwise the result is err.
//
// The request cannot be retried automatically. Its recipients have signed statements that name the
// ceremony's ID and the sharing, and a recipient that is asked again for the same ID normally returns
// the same statement.
func (m *Manager) explainConflict(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest, err error) error {
	stateErr, ok := errors.AsType[*fsm.Error](err)
	if !ok || stateErr.Code != fsm.Conflict || req.Source == (fsm.SharingRef{}) {
		return err
	}
	if _, superseded := m.latestViewIfSuperseded(ctx, view); !superseded {
		return err
	}
	const advice = "; meanwhile other shares came into force: open it again"
	return &fsm.Error{Code: stateErr.Code, Message: stateErr.Message + advice}
}
