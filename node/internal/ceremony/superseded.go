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
//
// The current sharing is the one that [fsm.View.ProvenSharing] returns.

// retryIfSuperseded calls check with view. check returns true if it found no problem. If it returns false,
// the cause may be the race described above. So if the current sharing of view has been superseded in the
// meantime, retryIfSuperseded starts again with the latest view.
//
// The outcome of check is not returned, so check must store it for the caller. retryIfSuperseded returns
// an error only if a test injects one.
func (m *Manager) retryIfSuperseded(ctx context.Context, view *fsm.View, check func(*fsm.View) bool) error {
	for {
		// A test can pause here, after the view was taken, and let a reshare supersede the sharing.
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
// built from view. req.Source is the sharing that the ceremony takes shares from or replaces, if any.
// If req has a source, err is a conflict, and the current sharing has changed since view, the result
// advises opening the ceremony again. Otherwise the result is err.
//
// req cannot simply be updated and committed again. It contains statements in which the recipients have
// signed the ceremony's ID and the old sharing, and a recipient caches its statement by that ID. New
// statements therefore need a new ID, which means opening a new ceremony.
func (m *Manager) explainConflict(ctx context.Context, view *fsm.View, req *fsm.CeremonyRequest, err error) error {
	stateErr, ok := errors.AsType[*fsm.Error](err)
	if !ok || stateErr.Code != fsm.Conflict || req.Source == (fsm.SharingRef{}) {
		return err
	}
	if _, superseded := m.latestViewIfSuperseded(ctx, view); !superseded {
		return err
	}
	extended := *stateErr
	extended.Message += "; the DKEK shares were replaced in the meantime: open the ceremony again"
	return &extended
}
