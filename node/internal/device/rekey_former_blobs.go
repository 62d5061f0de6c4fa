package device

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/survey"
)

// proposeDropFormerBlobs commits the removal of the former blobs when no device needs them. Only the leader does this. It waits for
// provisions: the last device must show that a new blob comes back.
func (r *Reconciler) proposeDropFormerBlobs(ctx context.Context) (time.Duration, error) {
	verified := false
	for after := (fsm.VersionRef{}); ; {
		view := r.node.View()
		if !view.MayDropFormer() || view.RekeyCounts().FormerBlobs == 0 {
			return 0, nil
		}
		// Without enough shares of the DKEK in force, the former blobs may be the only ones that can still be opened.
		if !r.membership.Log.IsLeader() || !survey.Reported(r.node, view).Present.Usable() {
			return reconcileRetryDelay, nil
		}
		for c := range view.OpenCeremonies() {
			if c.Kind == fsm.CeremonyProvision && c.Approved != 0 {
				return 0, nil
			}
		}
		if !verified { // the reports may be a day old, and the drop cannot be undone
			if verified = r.survey.Verified(ctx, view).Present.Usable(); !verified {
				return reconcileRetryDelay, nil
			}
			continue // the state may have changed meanwhile
		}
		var batch []fsm.VersionRef
		for v := range view.AllVersions(after) {
			if after = v.Ref(); v.Former != nil {
				if batch = append(batch, after); len(batch) == fsm.MaxBatchItems {
					break
				}
			}
		}
		if len(batch) == 0 {
			return reconcileRetryDelay, nil
		}
		proposing, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposing, &fsm.DropFormer{Items: batch})
		cancel()
		if err != nil {
			return time.Second, err
		}
	}
}
