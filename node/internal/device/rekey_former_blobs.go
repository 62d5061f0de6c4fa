package device

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// proposeDropFormerBlobs is the reconciler task that cleans up after a rekey. It proposes commands
// only on the leader. The returned duration is how soon it needs to run again, or 0 for the default
// interval.
//
// A key version that a rekey has rewrapped has two blobs (wrapped keys): one under the current DKEK,
// and a former blob under the DKEK that is being replaced. This task removes the former blobs from
// the replicated state. That cannot be undone, so it waits until:
//
//   - all keys are rewrapped, and no member's device has the former DKEK;
//   - enough shares of the current DKEK are available, since otherwise the former blobs may be the
//     only ones that can still be unwrapped; and
//   - no approved provision is running. The device that is being provisioned may be the last one to
//     switch to the current DKEK, and has yet to show that it can load a new blob.
func (r *Reconciler) proposeDropFormerBlobs(ctx context.Context) (time.Duration, error) {
	sharesVerified := false
	var cursor fsm.VersionRef // the last version visited
	// The conditions are checked again before each batch.
	for {
		view := r.node.View()
		// MayDropFormer is the first of the conditions above.
		if !view.MayDropFormer() || view.RekeyCounts().FormerBlobs == 0 {
			return 0, nil
		}
		// ReportedFacts summarises what the members last reported, without querying them. The current
		// DKEK is Usable if a threshold of its shares is available.
		if !r.membership.Log.IsLeader() || !survey.ReportedFacts(r.node, view).Current.Usable() {
			return reconcileRetryDelay, nil
		}
		if isApprovedProvisionOpen(view) {
			return 0, nil
		}
		if !sharesVerified {
			// The reports can be a day old, so have the holders read their shares again now.
			verified := r.survey.CollectVerifiedFacts(ctx, view)
			if !verified.Current.Usable() {
				return reconcileRetryDelay, nil
			}
			sharesVerified = true
			continue // the state may have changed in the meantime
		}

		var batch []fsm.VersionRef
		for v := range view.AllVersions(cursor) {
			cursor = v.Ref()
			if v.Former != nil {
				batch = append(batch, v.Ref())
			}
			if len(batch) == fsm.MaxBatchItems {
				break
			}
		}
		if len(batch) == 0 {
			// The remaining former blobs lie before the cursor. The next run starts from the
			// beginning.
			return reconcileRetryDelay, nil
		}
		proposeCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposeCtx, &fsm.DropFormer{Items: batch})
		cancel()
		if err != nil {
			return time.Second, err
		}
	}
}

// isApprovedProvisionOpen reports whether any provision ceremony is approved and still open.
func isApprovedProvisionOpen(view *fsm.View) bool {
	for ceremony := range view.OpenCeremonies() {
		approved := ceremony.Approved != 0 // Approved is the log index of the approval
		if ceremony.Kind == fsm.CeremonyProvision && approved {
			return true
		}
	}
	return false
}
