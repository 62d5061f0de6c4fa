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
//  2. When the period has passed in running time, the leader proposes an [fsm.Destroy]. That removes the wrapped key
//     from the replicated state, and leaves a tombstone that lists the members with a device.
//     The step is postponed while a host program's data keys need the version: see destroy_data_keys.go.
//  3. Each of those members deletes the version from its device, and proposes an
//     [fsm.DestroyConfirm].
//
// This file implements the last two steps as background tasks of the [Reconciler]. A task returns
// how soon it needs to run again, or 0 for the default interval.

const (
	// destroyRetryDelay is how soon a task runs again after a failed Destroy or a problem with the device.
	destroyRetryDelay = time.Second

	// keyInUseRetryDelay is how soon deleteDestroyed runs again if an object has remained in the device.
	// Usually a key operation was still using the key, so the delay is short.
	keyInUseRetryDelay = 100 * time.Millisecond

	// destroyBatchSize is the largest number of versions that the leader lists in one Destroy.
	destroyBatchSize = fsm.MaxBatchItems / 2
)

// proposeDueDestroys proposes a Destroy of the versions whose waiting period is over. It does nothing
// unless this node is the leader. On success, it returns the time until the next version is due, or 0
// if there is none.
func (r *Reconciler) proposeDueDestroys(ctx context.Context) (time.Duration, error) {
	if !r.membership.Log.IsLeader() {
		return 0, nil
	}

	var due []fsm.VersionRef
	view := r.node.View()
	finished, untilNext := r.membership.State.Countdowns.Finished()
	for v := range finished {
		if key, ok := view.KeyByID(v.Key); ok && r.rules.IsRuleMissing(view, key.Name) {
			// This node has pinned an approval rule for the key, but the replicated state is missing that
			// rule, for example after a restore from an older backup. The deletion may thus have been
			// accepted without the approvals that the rule requires, so skip the version.
			continue
		}
		due = append(due, v.Ref())
	}
	if len(due) == 0 {
		return untilNext, nil
	}
	if err := r.destroyUnlessNeeded(ctx, view, due); err != nil {
		// Typically, a deletion was cancelled in the meantime or there is no quorum.
		return destroyRetryDelay, err
	}
	return untilNext, nil
}

// proposeDestroys proposes as many Destroy commands as the given versions require.
func (r *Reconciler) proposeDestroys(ctx context.Context, refs []fsm.VersionRef) error {
	for batch := range slices.Chunk(refs, destroyBatchSize) {
		if err := r.proposeDestroy(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// proposeDestroy proposes one Destroy of the given versions.
func (r *Reconciler) proposeDestroy(ctx context.Context, refs []fsm.VersionRef) error {
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	// An embedded node may share the Raft log of its host program, which can restore that log from a backup. The
	// restored state could show a deletion as pending although it was cancelled after the backup. LatestView fails if
	// it detects such a restore.
	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	destroy := &fsm.Destroy{Items: refs}
	for _, ref := range refs {
		if v, ok := view.Version(ref.Key, ref.N); ok && view.CommandVersion() >= fsm.TimeResetSince {
			destroy.Deadline = max(destroy.Deadline, v.DeleteAfter)
		}
	}
	_, err = r.node.ProposeAsSelf(ctx, destroy)
	return err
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

	// The node stores a tag with each object in the device. The tag holds the ID of the request that
	// created the version, so both maps are keyed by that ID.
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
	// Add the destroyed versions that are in the device, whether or not a tombstone awaits this node.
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
	// Do not delete on the basis of a state that may be obsolete, such as that of a fenced node.
	if err := r.checkMayDelete(ctx); err != nil {
		return 0, err
	}
	// Deleting a key cannot be undone, so first record on disk that the Destroy was applied. The node then
	// refuses to start with an older Raft log, in which the deleted key would still be live.
	if err := r.membership.Log.SyncAppliedIndex(destroyIndex); err != nil {
		return 0, err
	}
	// Some cards overwrite an object's tag. Such an object must first be identified by its key, or a
	// deletion would be confirmed while the key is still in the device. The scan, which lists the device's
	// objects, identifies key pairs by their public keys. Symmetric keys need a step of their own.
	// A blank device, the only unusable one that gets this far, has nothing to identify.
	if d.CheckUsable() == nil {
		if err := d.slots.ScanIfNeeded(ctx); err != nil {
			return destroyRetryDelay, err
		}
		if retry := d.slots.identifySymmetricKeys(ctx); retry {
			return destroyRetryDelay, nil
		}
	}
	return r.deleteAndConfirm(ctx, toDelete, toConfirm)
}

// deleteAndConfirm deletes the objects of the requests in toDelete, and confirms the versions in toConfirm
// that have left the device. It returns how soon deleteDestroyed needs to run again.
func (r *Reconciler) deleteAndConfirm(
	ctx context.Context, toDelete map[fsm.RequestID]bool, toConfirm map[fsm.RequestID]fsm.VersionRef,
) (time.Duration, error) {
	// remaining holds the requests that still have an object in the device afterwards. It is nil, rather
	// than empty, if that could not be determined. Otherwise it is valid even if some deletions failed.
	remaining, deleteErr := r.device.deleteByRequests(ctx, toDelete)
	if remaining == nil {
		return destroyRetryDelay, deleteErr
	}
	var deleted []fsm.VersionRef
	for request, ref := range toConfirm {
		if !remaining[request] {
			deleted = append(deleted, ref)
		}
	}
	confirmErr := r.proposeDestroyConfirm(ctx, deleted)
	if len(remaining) > 0 {
		return keyInUseRetryDelay, errors.Join(deleteErr, confirmErr)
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
// more than once. It also discards the marks of versions that have left the device.
func (s *SlotTable) collectDestroyed(view *fsm.View) (versions []*fsm.Version) {
	s.mu.Lock()
	defer s.mu.Unlock()
	addIfDestroyed := func(ref fsm.VersionRef) {
		if version, ok := view.Version(ref.Key, ref.N); ok && !version.State.Live() {
			versions = append(versions, version)
		}
	}
	for ref := range s.destroyed {
		// A key in the device is listed in s.unproven until it has been tested, and then in s.loaded.
		if _, isUnproven := s.unproven[ref]; isUnproven || s.loaded.get(ref) != nil {
			addIfDestroyed(ref)
		} else {
			delete(s.destroyed, ref)
		}
	}
	for _, content := range s.otherSlots { // spares are recorded in this part of the table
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
