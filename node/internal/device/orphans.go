package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A node creates a key in its device first, and commits it to the replicated state afterwards. If
// the node crashes in between, or the outcome of the proposal is unknown, the device is left with an
// orphan: an object whose tag ([ObjectTag]) names a request for which the state has no key.
//
// An orphan cannot simply be deleted, because its proposal may still be committed. The node therefore
// proposes an [fsm.Abort] of the request. Of the creation and the Abort, whichever is committed first
// takes effect. If that is the Abort, the node deletes the object and confirms the deletion to the
// cluster. An object from an earlier process needs more care: see orphans_preserve.go.
//
// Besides the request ID, a tag records the cluster's incarnation (a number that grows with each recovery
// or restore) and the node's Raft index at the time when the object was created. They show whether a
// restore may have removed the object's key from the state.
//
// The [SlotTable] caches what each slot of the device holds, and classifies the objects by comparing
// them with the state. To delete an object, the node first claims its slot in the table, which excludes
// other operations. It then releases the slot as empty or, if the deletion failed, as unknown.

// A taggedSlot identifies an orphan or a duplicate. A duplicate is left over when a request is retried,
// and the object of another attempt becomes the key.
type taggedSlot struct {
	slot hsm.Slot
	tag  ObjectTag
}

// reasonNewerThanLog is the reason shown for an object that is quarantined because of
// [Reconciler.isNewerThanLog].
const reasonNewerThanLog = "the state is older than this object: the cluster or this node was restored from an old copy"

// isAborted reports whether view has an Abort that applies to the object with the given tag.
//
// An Abort applies only to an object of the current incarnation. An older object may have become a key
// that a restore then removed from the state. If the request was repeated after the restore and aborted,
// that Abort does not cover the older object.
func isAborted(view *fsm.View, tag ObjectTag) bool {
	_, aborted := view.Aborted(tag.request)
	return aborted && tag.Incarnation == view.Incarnation()
}

// sweepOrphans is the reconciler task that cleans up after failed key creations. It aborts the
// requests of orphans, and deletes duplicates and the objects of aborted requests.
// The returned duration is always 0, which selects the default interval until the next run.
func (r *Reconciler) sweepOrphans(ctx context.Context) (time.Duration, error) {
	d := r.device
	if d.CheckUsable() != nil {
		return 0, nil
	}

	var errs []error
	if orphans := d.slots.slotsInState(slotOrphan); len(orphans) > 0 {
		if err := r.checkMayDelete(ctx); err != nil {
			return 0, err
		}
		// In a stale view, a committed key could look like an orphan.
		view, err := r.node.LatestView(ctx)
		if err != nil {
			return 0, err
		}
		for _, orphan := range orphans {
			err := r.resolveOrphan(ctx, view, orphan)
			errs = append(errs, err)
		}
	}
	duplicatesErr := r.deleteDuplicates(ctx)
	abortedErr := r.deleteAborted(ctx)
	errs = append(errs, duplicatesErr, abortedErr)
	return 0, errors.Join(errs...)
}

// awaitOrphanSweep waits briefly for sweepOrphans to resolve the remaining orphans and duplicates.
// Until then, each may look like the only copy of a key, and so prevent the device from being erased.
func (d *Device) awaitOrphanSweep(ctx context.Context) {
	// The reconciler pauses for up to maxTaskDelay between two runs of a task.
	ctx, cancel := context.WithTimeout(ctx, 2*maxTaskDelay)
	defer cancel()
	isPending := func() bool {
		return len(d.slots.slotsInState(slotOrphan)) > 0 || len(d.slots.slotsInState(slotDuplicate)) > 0
	}
	for isPending() && wait.Sleep(ctx, minTaskDelay) {
		d.Reconciler().WakeUp()
	}
}

// checkMayDelete returns an error if the node's state cannot be trusted to justify a deletion from
// the device. That is the case if:
//
//   - the node is fenced, which means that a recovered cluster runs without it;
//   - the program that embeds it was restored from a backup, and operators have yet to start a new
//     incarnation; or
//   - it has not confirmed its state by a linearizable read since it started, and cannot do so now.
func (r *Reconciler) checkMayDelete(ctx context.Context) error {
	if err := r.node.FencedErr(); err != nil {
		return err
	}
	if err := r.node.HostRestoredErr(); err != nil {
		return err
	}
	if r.stateConfirmed.Load() {
		return nil
	}
	if _, err := r.node.LatestView(ctx); err != nil {
		return err
	}
	r.stateConfirmed.Store(true)
	return nil
}

// isNewerThanLog reports whether an object was created at a log index that this
// node's Raft log has since lost. Such an object must not be deleted.
//
// A node tags objects only with indexes that are in its log. A tag beyond the end of the log at startup
// therefore has two possible explanations. Either this process created the object, in which case the
// [CreationTracker] has recorded its slot. Or the log was restored from an old copy,
// and the object may have become a key in the part that was lost.
//
// A comparison with the current index would miss the second case, because new commands advance that index
// past the one in the tag.
func (r *Reconciler) isNewerThanLog(object taggedSlot) bool {
	isBeyondLog := object.tag.index > r.membership.Log.LastIndexAtOpen()
	return isBeyondLog && !r.device.creations.hasCreated(object.tag.request, object.slot)
}

// resolveOrphan proposes an Abort of the orphan's request, unless the request is still running or is
// already decided. If the state may have lost the orphan's key, it quarantines the object instead.
func (r *Reconciler) resolveOrphan(ctx context.Context, view *fsm.View, orphan taggedSlot) error {
	slots := r.device.slots
	if r.device.creations.isInFlight(orphan.tag.request) {
		return nil
	}
	if _, committed := view.VersionByRequest(orphan.tag.request); committed {
		slots.reclassifyAll(view) // the request has a key after all, so the object is no orphan
		return nil
	}
	if _, aborted := view.Aborted(orphan.tag.request); aborted {
		return nil // deleteAborted deletes the object if the Abort is this node's
	}
	if r.isNewerThanLog(orphan) {
		slots.quarantineOrphan(orphan, reasonNewerThanLog)
		return nil
	}
	if r.device.shouldQuarantine(view, orphan) {
		slots.quarantineOrphan(orphan, "a crash interrupted its creation, or the log lost it: adopt it if it was in use")
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := r.node.ProposeAsSelf(ctx, &fsm.Abort{
		Request:     orphan.tag.request,
		Incarnation: orphan.tag.Incarnation,
		Index:       orphan.tag.index,
		Node:        r.node.ID(),
	})
	var refusal *fsm.Error
	switch {
	case errors.Is(err, fsm.Exists):
		// The creation was committed first. The object is reclassified once the local state has the
		// key.
		return nil
	case errors.Is(err, fsm.WrongState):
		// Another node has aborted the same request for an object of its own. A later sweep succeeds
		// once that node has confirmed its deletion.
		return nil
	case errors.As(err, &refusal) && refusal.Code == fsm.Conflict:
		// The object is from another incarnation, or is newer than the state.
		slots.quarantineOrphan(orphan, refusal.Message)
		return nil
	}
	return err
}

// deleteAborted deletes the objects of the requests that this node has aborted and is no longer working
// on. For each such request that then has no object in the device, it proposes an [fsm.AbortConfirm].
func (r *Reconciler) deleteAborted(ctx context.Context) error {
	var aborts []*fsm.Aborted
	for abort := range r.node.View().Aborts() {
		if abort.Node == r.node.ID() && !r.device.creations.isInFlight(abort.Request) {
			aborts = append(aborts, abort)
		}
	}
	if len(aborts) == 0 {
		return nil
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return err
	}

	requests := make(map[fsm.RequestID]bool, len(aborts))
	for _, abort := range aborts {
		// Persist that the Abort was applied, so that the node cannot delete the object and then
		// restart from a log without the Abort.
		if err := r.membership.Log.SyncAppliedIndex(abort.Index); err != nil {
			return err
		}
		requests[abort.Request] = true
	}
	remaining, err := r.device.deleteByRequests(ctx, requests)
	if err != nil {
		return err
	}

	var errs []error
	for _, abort := range aborts {
		if remaining[abort.Request] {
			continue
		}
		proposeCtx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposeCtx, &fsm.AbortConfirm{Request: abort.Request, Node: r.node.ID()})
		cancel()
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// deleteByRequests deletes the objects that the given requests created. The node must have applied
// an Abort of each request, or a Destroy of its key version. Objects that are in use are skipped.
//
// Afterwards it lists the device again, and returns the requests that still have an object. The map
// is nil if that could not be determined. A non-nil map can come with an error from a failed
// deletion.
//
// Callers confirm the deletions to the cluster, so the result comes from the device's own listing and not
// from the [SlotTable]. The table serves only to identify objects that have no tag.
func (d *Device) deleteByRequests(
	ctx context.Context, requests map[fsm.RequestID]bool,
) (remaining map[fsm.RequestID]bool, err error) {
	// A destroyed key that is still quarantined from an early scan would be saved like a duplicate.
	d.slots.reclassifyTagged(d.node.View())
	listSeq := d.slots.currentChangeSeq()
	view := d.node.View()
	// The device can be searched by tag, but some cards overwrite tags. listAll is true if the table
	// knows of an untagged object for one of the requests. Only a full listing finds such an object.
	_, listAll := d.slots.slotsForRequests(view, requests)
	objects, isBlank, err := d.listForRequests(ctx, requests, listAll)
	if err != nil {
		return nil, err
	}

	// Listing can be slow, so read the state and the table again.
	view = d.node.View()
	requestBySlot, _ := d.slots.slotsForRequests(view, requests)
	var errs []error
	for _, object := range objects {
		if _, ok := matchRequest(view, object, requests, requestBySlot); !ok {
			continue
		}
		if err := d.claimAndDelete(ctx, view, object, listSeq); err != nil {
			errs = append(errs, err)
		}
	}

	// Make the deletions durable before checking what is left. A blank device has nothing to sync.
	if err := d.Sync(ctx); err != nil && !isBlank {
		return nil, errors.Join(append(errs, err)...)
	}
	if objects, _, err = d.listForRequests(ctx, requests, listAll); err != nil {
		return nil, errors.Join(append(errs, err)...)
	}
	remaining = make(map[fsm.RequestID]bool)
	for _, object := range objects {
		if request, ok := matchRequest(view, object, requests, requestBySlot); ok {
			remaining[request] = true
		}
	}
	return remaining, errors.Join(errs...)
}

// claimAndDelete deletes an orphan or the object of a destroyed version. It returns nil without deleting anything
// if the slot cannot be claimed; see [SlotTable.claimForDeletion], which also describes listSeq.
func (d *Device) claimAndDelete(ctx context.Context, view *fsm.View, object hsm.Object, listSeq uint64) error {
	slot, label := object.Slot, text.SanitiseLabel(object.Label)
	tag, tagged := parseTag(object.Tag)
	_, isDestroyed := view.VersionByRequest(tag.request)
	// Only the table can distinguish a symmetric duplicate from the destroyed key of the same request.
	state := d.slots.stateOf(slot, tag)
	isDuplicate := object.Type.Symmetric() && (state == slotDuplicate || state == slotQuarantined)

	// Check before the claim. A failure after it causes a scan, which would start the next attempt at once.
	if err := d.writes.Check(deleteTask(slot)); err != nil {
		return err
	}
	claimed := d.slots.claimForDeletion(slot, listSeq)
	if !claimed {
		return nil
	}
	if tagged && (!isDestroyed || isDuplicate) {
		if err := d.preserveOrphan(ctx, taggedSlot{slot, tag}, label, object.Type); err != nil {
			return err
		}
	}
	if err := d.deleteObject(ctx, slot); err != nil {
		d.slots.releaseUnknown(slot)
		return fmt.Errorf("node: cannot delete the object in slot %d: %w", slot, err)
	}
	d.slots.ReleaseEmpty(slot)
	d.node.Logger().Info("upkeep: deleted an object from the device", "slot", slot, "label", label)
	return nil
}

// matchRequest reports whether an object belongs to one of the given requests, and to which. The object's
// tag names the request. An object without a tag is looked up in requestBySlot.
//
// A repeated request can have created several objects, so the request alone is not enough:
//
//   - If the request has a key version, an object with a different public key does not match.
//   - Neither does an object from an incarnation before the one that generated the version. This rule
//     also covers symmetric keys, which have no public key to compare.
//   - If the request has no version, an object from another incarnation does not match (see isAborted).
func matchRequest(
	view *fsm.View, object hsm.Object, requests map[fsm.RequestID]bool, requestBySlot map[hsm.Slot]fsm.RequestID,
) (request fsm.RequestID, ok bool) {
	tag, tagged := parseTag(object.Tag)
	if tagged {
		request, ok = tag.request, requests[tag.request]
	} else {
		request, ok = requestBySlot[object.Slot]
	}
	if !ok {
		return request, false
	}
	version, committed := view.VersionByRequest(request)
	if !committed {
		return request, !tagged || tag.Incarnation == view.Incarnation()
	}
	if tagged && tag.predates(version) {
		return request, false
	}
	return request, publicKeyMayMatch(object, version)
}

// listForRequests lists at least the objects whose tags name one of the given requests. If listAll
// is set, or the device cannot search by tag, it lists every object. For a blank device, it returns
// no objects and sets isBlank.
func (d *Device) listForRequests(
	ctx context.Context, requests map[fsm.RequestID]bool, listAll bool,
) (objects []hsm.Object, isBlank bool, err error) {
	info, err := d.token.Info(ctx)
	if err != nil {
		return nil, false, err
	}
	if info.State == hsm.Blank {
		return nil, true, nil
	}
	if listAll {
		objects, err = d.listObjects(ctx)
		return objects, false, err
	}
	objects, err = d.searchObjects(ctx, func(device hsm.Searcher) (matches []hsm.Object, err error) {
		for request := range requests {
			found, err := device.Find(ctx, request) // a tag begins with the request ID
			if err != nil {
				return nil, err
			}
			matches = append(matches, found...)
		}
		return matches, nil
	})
	return objects, false, err
}

// slotsInState returns the slots in the given state, which is slotOrphan or slotDuplicate.
func (s *SlotTable) slotsInState(state slotState) []taggedSlot {
	s.mu.Lock()
	defer s.mu.Unlock()
	var slots []taggedSlot
	for slot, content := range s.otherSlots {
		if content.state == state {
			slots = append(slots, taggedSlot{slot, content.Tag})
		}
	}
	return slots
}

// quarantineOrphan quarantines an orphan, unless its slot has changed in the meantime. The quarantine
// is provisional: the object is classified again if a key for its request appears in the state.
func (s *SlotTable) quarantineOrphan(orphan taggedSlot, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.otherSlots[orphan.slot]; c != nil && c.state == slotOrphan && c.Tag == orphan.tag {
		s.setLocked(orphan.slot, SlotContent{
			state:       slotQuarantined,
			Tag:         orphan.tag,
			Object:      c.Object,
			reason:      reason,
			provisional: true,
		})
		s.device.RequestProbe()
	}
}

// currentChangeSeq returns a counter that increases whenever the content of a slot changes.
func (s *SlotTable) currentChangeSeq() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changeSeq
}

// claimForDeletion tries to acquire exclusive ownership of a slot whose object is to be deleted. If
// it returns true, the caller must release the slot.
//
// The caller found the object in a listing of the device, and listSeq is the value that
// currentChangeSeq had before that listing. A slot that has changed since then may hold a different
// object, so it is not claimed. Neither is a slot that another operation owns or is using.
func (s *SlotTable) claimForDeletion(slot hsm.Slot, listSeq uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.contentLocked(slot)
	switch {
	case !s.valid: // the device must be scanned before the table can be trusted
		return false
	case c == nil:
		// The listing shows an object in a slot that the table considers empty. Have it scanned
		// again.
		s.markUnknownLocked(slot)
		return false
	case c.state == slotClaimed || c.changeSeq > listSeq:
		return false
	case c.state == slotLoaded: // the slot holds a key that is available to operations
		key := s.loaded.get(c.ref)
		if key == nil {
			return false
		}
		return s.withdrawIfIdleLocked(key) // claims the slot unless the key is in use
	}
	// The object may be a key that has yet to be proven, that is, tested before its first use. Remove it from
	// the keys that await the test, so that it is not put to use while it is being deleted.
	s.dropUnprovenAtLocked(slot)
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return true
}
