package device

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A key version is destroyed in three steps:
//
//  1. A request to delete the version makes it pending for a waiting period, during which the
//     deletion can be cancelled.
//  2. When the period is over, the leader proposes an [fsm.Destroy]. That removes the wrapped key
//     from the replicated state, and leaves a tombstone that lists the members with a device.
//  3. Each of those members deletes the version from its device, and proposes an
//     [fsm.DestroyConfirm].
//
// This file implements the last two steps as background tasks of the [Reconciler]. A task returns
// how soon it needs to run again, or 0 for the default interval.

// proposeDueDestroys proposes a Destroy of the versions whose waiting period is over. It does nothing
// unless this node is the leader. On success, it returns the time until the next version is due, or 0
// if there is none.
func (r *Reconciler) proposeDueDestroys(ctx context.Context) (time.Duration, error) {
	if !r.membership.Log.IsLeader() {
		return 0, nil
	}

	now := r.node.Now().UnixMilli()
	var due []fsm.VersionRef
	untilNext := time.Duration(0)
	view := r.node.View()
	for v := range view.PendingVersions() { // earliest deadline first
		if key, ok := view.KeyByID(v.Key); ok && r.rules.IsRuleMissing(view, key.Name) {
			// This node has pinned an approval rule for the key, but the replicated state does not
			// have it, as after a restore from an older backup. The version is skipped, because its
			// deletion may have been accepted without the approvals that the rule requires.
			continue
		}
		if v.DeleteAfter > now {
			untilNext = time.Duration(v.DeleteAfter-now) * time.Millisecond
			break
		}
		due = append(due, v.Ref())
	}

	for batch := range slices.Chunk(due, fsm.MaxBatchItems/2) {
		proposeCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		// An embedded node may use its host program's Raft log. This read fails if the node detects that
		// the log was restored from a backup, which could contain deletions that were cancelled later.
		_, err := r.node.LatestView(proposeCtx)
		if err == nil {
			_, err = r.node.ProposeAsSelf(proposeCtx, &fsm.Destroy{Items: batch})
		}
		cancel()
		if err != nil {
			// Typically, a deletion was cancelled in the meantime or there is no quorum.
			return time.Second, err
		}
	}
	return untilNext, nil
}

// deleteDestroyed deletes destroyed versions from the device. It then confirms each version whose
// tombstone is waiting for this node, provided that the device no longer lists it.
//
// A version can be in the device even though the node has already confirmed its deletion. When a
// node replays its log at startup, it passes through states in which the version is still live, and
// may load it. deleteDestroyed deletes such versions too.
func (r *Reconciler) deleteDestroyed(ctx context.Context) (time.Duration, error) {
	d := r.device
	view := r.node.View()

	// Objects in the device are identified by the ID of the request that created their version.
	toDelete := make(map[fsm.RequestID]bool)
	toConfirm := make(map[fsm.RequestID]fsm.VersionRef)
	destroyIndex := uint64(0) // a log index at or after the Destroy of every version in toDelete
	for tombstone := range view.TombstonesAwaiting(r.node.ID()) {
		if version, ok := view.Version(tombstone.Key, tombstone.N); ok {
			toDelete[version.Request] = true
			toConfirm[version.Request] = version.Ref()
			destroyIndex = max(destroyIndex, tombstone.Index)
		}
	}
	for _, version := range d.slots.collectDestroyed(view) {
		toDelete[version.Request] = true
		destroyIndex = view.Index()
	}
	if len(toDelete) == 0 {
		return 0, nil
	}

	// Nothing is deleted from an unusable device or confirmed for it. A blank one is the exception:
	// it is known to hold nothing, so the deletions can be confirmed.
	health := d.health.Load()
	isBlank := health != nil && health.Info.State == hsm.Blank
	if d.CheckUsable() != nil && !isBlank {
		return 0, nil
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return 0, err
	}
	// Persist that the Destroy was applied, so that the node cannot delete a key and then restart
	// from a Raft log without the Destroy.
	if err := r.membership.Log.SyncAppliedIndex(destroyIndex); err != nil {
		return 0, err
	}
	// Some cards overwrite an object's tag, which holds the request ID. Such objects must be identified
	// first, or a deletion would be confirmed while the key is still in the device.
	if d.CheckUsable() == nil {
		if err := d.slots.ScanIfNeeded(ctx); err != nil {
			return time.Second, err
		}
		if retry := d.slots.identifySymmetricKeys(ctx); retry {
			return time.Second, nil
		}
	}

	remaining, deleteErr := d.deleteByRequests(ctx, toDelete)
	if remaining == nil {
		return time.Second, deleteErr // it is unknown what the device still holds
	}
	var deleted []fsm.VersionRef
	for request, ref := range toConfirm {
		if !remaining[request] {
			deleted = append(deleted, ref)
		}
	}
	confirmErr := r.proposeDestroyConfirm(ctx, deleted)
	if len(remaining) > 0 {
		// Usually a key operation was still using the key, so retry soon.
		return 100 * time.Millisecond, errors.Join(deleteErr, confirmErr)
	}
	return 0, errors.Join(deleteErr, confirmErr)
}

// markDestroyed records that the device holds a destroyed version, for collectDestroyed to return.
func (s *SlotTable) markDestroyed(ref fsm.VersionRef) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.destroyed[ref] = true
}

// collectDestroyed returns the destroyed versions that are known to be in the device: those passed to
// markDestroyed, and those of which the device has a spare (a second copy). A version may be listed
// more than once. It also discards the marks of versions that are no longer listed as proven or
// unproven.
func (s *SlotTable) collectDestroyed(view *fsm.View) (versions []*fsm.Version) {
	s.mu.Lock()
	defer s.mu.Unlock()
	addIfDestroyed := func(ref fsm.VersionRef) {
		if version, ok := view.Version(ref.Key, ref.N); ok && !version.State.Live() {
			versions = append(versions, version)
		}
	}
	for ref := range s.destroyed {
		if _, isUnproven := s.unproven[ref]; isUnproven || s.loaded.get(ref) != nil {
			addIfDestroyed(ref)
		} else {
			delete(s.destroyed, ref)
		}
	}
	for _, content := range s.otherSlots {
		if content.state == slotSpare {
			addIfDestroyed(content.ref)
		}
	}
	return versions
}

// proposeDestroyConfirm confirms to the cluster that the device does not hold the given versions.
func (r *Reconciler) proposeDestroyConfirm(ctx context.Context, refs []fsm.VersionRef) error {
	for batch := range slices.Chunk(refs, fsm.MaxBatchItems) {
		proposeCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposeCtx,
			&fsm.DestroyConfirm{Node: r.node.ID(), Serial: r.device.Serial(), Items: batch})
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}
