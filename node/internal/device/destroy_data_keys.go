package device

import (
	"context"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
)

// destroyUnlessNeeded proposes the destruction of due, the versions in view whose waiting period is over. It leaves a
// version pending while that version wraps data keys of the host program.
//
// The state machine cannot make this check, because the data keys are not part of its state.
func (r *Reconciler) destroyUnlessNeeded(ctx context.Context, view *fsm.View, due []fsm.VersionRef) error {
	dataKeys, key, ok := r.node.HostDataKeys(view)
	if !ok {
		return r.proposeDestroys(ctx, due)
	}
	var wrapping, others []fsm.VersionRef
	for _, ref := range due {
		if ref.Key == key.ID {
			wrapping = append(wrapping, ref)
		} else {
			others = append(others, ref)
		}
	}
	if err := r.proposeDestroys(ctx, others); err != nil || len(wrapping) == 0 {
		return err
	}

	unneeded := func() []fsm.VersionRef {
		counts := dataKeys.CountByVersion()
		return slices.DeleteFunc(slices.Clone(wrapping), func(ref fsm.VersionRef) bool { return counts[ref.N] > 0 })
	}
	if len(unneeded()) == 0 {
		return nil // Freeze appends to the log, which a waiting deletion should not do on every run
	}
	// Count again in a frozen table. A data key that was wrapped before the deletion may still be on its way into
	// the log. After that, the host refuses to store one under a deleted version.
	return dataKeys.Freeze(ctx, func() error { return r.proposeDestroys(ctx, unneeded()) })
}
