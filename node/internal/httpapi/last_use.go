package httpapi

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// showLastUses reports when a key was last used.
func showLastUses(ctx context.Context, r *request, q *api.KeyQuery) (api.LastUses, error) {
	if err := r.refreshView(ctx); err != nil {
		return api.LastUses{}, err
	}
	uses, err := r.server.keys.QueryLastUses(ctx, r.view, r.asCaller(), r.caller.Role, q.Key)
	if errors.Is(err, fsm.NotAllowed) {
		// Make this refusal final, even if refreshView could not reach a quorum. While r.refreshErr is set, a
		// refusal is reported as retryable, since it may rest on stale state. But a client that may only list keys
		// is refused here on every "nodectl key show", and should not keep retrying while nodes are down.
		r.refreshErr = nil
	}
	return uses, err
}

// refreshDeletedInUse queries the members for attempts to use keys whose deletion is pending, and caches the
// results for deletedInUseWarning. A deleted key is destroyed only after a waiting period, and an attempt to use
// it during that period suggests that it is still needed.
func (s *Server) refreshDeletedInUse(ctx context.Context, view *fsm.View) {
	if s.node.SealedErr() == nil && s.keys.CheckReady() == nil {
		s.keys.LastUses.Refresh(ctx, view)
	}
}

// deletedInUseWarning warns of key versions that callers have tried to use while their deletion is pending.
func (s *Server) deletedInUseWarning(w *warnings, view *fsm.View) {
	if s.node.SealedErr() != nil || s.keys.CheckReady() != nil {
		return
	}
	var requested examples
	for _, e := range s.keys.LastUses.PendingDeletionEvents(view) {
		requested.add(func() string {
			return fmt.Sprintf("%s@%d (by %s %.64s at %s)",
				e.Key, e.Version, e.Kind, api.OneLine(e.Caller), local.FromLogTime(e.At).Format(time.RFC3339))
		})
	}
	w.addIf(api.TopicDeletedInUse, requested.count > 0,
		"keys that are scheduled for deletion are still being requested: %s. %s", requested,
		hints.For(cause.DeletedInUse))
}

// clientDeletionWarning warns of pending deletions that clients have requested, because a program may
// delete a key by accident.
func clientDeletionWarning(w *warnings, view *fsm.View) {
	// Take the total from the view's counters, so that the scan below can stop once it has enough names.
	var deleted examples
	for class, count := range view.Census() {
		if class.DeletedByClient {
			deleted.count += count
		}
	}
	for v := range view.PendingVersions() {
		if len(deleted.names) == min(deleted.count, maxExamples) {
			break
		}
		if v.Deleted.ByClient() {
			deleted.names = append(deleted.names,
				fmt.Sprintf("%s (deleted by %s)", nameOfVersion(view, v), v.Deleted.By.Name))
		}
	}
	w.addIf(api.TopicDeletedByClient, deleted.count > 0, "%s will be destroyed at a client's request: %s. %s",
		words.Count(deleted.count, "key version"), deleted, hints.For(cause.DeletedByClient))
}
