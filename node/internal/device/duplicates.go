package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

// A rival is an object that lost against another one of the same request. This happens if a node
// dies while it makes a key: its caller asks the next node, with the same request ID, and only
// one of the two objects becomes the key. A request never makes a second key. So the row that
// names the winner is as good as an Abort of the rival, and the state refuses an Abort of a
// request that has a key.

// classifyDuplicateLocked classifies an object that is not the key of its request. A rival must meet the same
// conditions as an orphan that may be aborted. With mu held.
func (s *SlotTable) classifyDuplicateLocked(view *fsm.View, c SlotContent) SlotContent {
	if c.Tag == (ObjectTag{}) {
		c.state, c.reason = slotQuarantined, reasonForeign
		return c
	}
	if c = s.classifyOrphanLocked(view, c); c.state == slotOrphan {
		c.state = slotDuplicate
	}
	return c
}

// releaseAsDuplicate ends an operation whose slot holds a rival: an object that failed the proof for this
// version, which is the key of its request.
func (s *SlotTable) releaseAsDuplicate(version *fsm.Version, slot hsm.Slot, tag ObjectTag) {
	view := s.device.node.View()
	s.mu.Lock()
	if s.checkClaimLocked(slot) {
		s.setLocked(slot, s.classifyDuplicateLocked(view,
			SlotContent{state: slotQuarantined, Tag: tag, ref: version.Ref(), Object: hsm.Object{Slot: slot, Attributes: hsm.Attributes{Tag: tag.Bytes()}}}))
	}
	s.mu.Unlock()
	s.device.reconciler.WakeUp()
}

// claimDuplicate takes the slot of a rival, if it still holds that rival.
func (s *SlotTable) claimDuplicate(o taggedSlot) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.otherSlots[o.slot]
	if c == nil || c.state != slotDuplicate || c.Tag != o.tag {
		return false
	}
	s.setLocked(o.slot, SlotContent{state: slotClaimed, Tag: o.tag})
	return true
}

// deleteDuplicates deletes rivals. The newest state must have named the winner. In addition, a
// proof must show that the rival is not the winner, or the winner must be destroyed.
func (r *Reconciler) deleteDuplicates(ctx context.Context) error {
	slots := r.device.slots
	rivals := slots.slotsInState(slotDuplicate)
	if len(rivals) == 0 {
		return nil
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return err
	}
	view, err := r.node.LatestView(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, o := range rivals {
		if !r.device.creations.isInFlight(o.tag.request) && slots.claimDuplicate(o) {
			errs = append(errs, r.deleteDuplicate(ctx, view, o))
		}
	}
	return errors.Join(errs...)
}

// deleteDuplicate deletes one rival. The caller has taken its slot.
func (r *Reconciler) deleteDuplicate(ctx context.Context, view *fsm.View, o taggedSlot) error {
	d := r.device
	version, ok := view.VersionByRequest(o.tag.request)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(version.Key)
	}
	if !ok {
		d.slots.releaseUnknown(o.slot) // the next enumeration says what it is
		return nil
	}
	if r.isNewerThanLog(o.tag) {
		d.slots.releaseQuarantined(o.slot, o.tag, reasonNewerThanLog)
		return nil
	}
	if !version.State.Live() { // a request's objects are all deleted with its key
		if err := r.membership.Log.SyncAppliedIndex(view.Index()); err != nil {
			d.slots.releaseUnknown(o.slot)
			return err
		}
		r.node.Logger().Info("upkeep: deleting an object of a key that was destroyed", "slot", o.slot, "key", key.Name, "version", version.N)
		d.slots.DeleteAndRelease(ctx, o.slot)
		return nil
	}
	public, err := VersionPublicKey(version)
	if err == nil {
		err = d.ProveKey(ctx, o.slot, key, version, public)
	}
	switch {
	case errors.Is(err, ErrWrongKey):
		d.slots.DeleteAndRelease(ctx, o.slot)
		r.node.Logger().Info("upkeep: deleted an object, because another one became the key of its request", "slot", o.slot, "request", o.tag.request)
		return nil
	case err != nil:
		d.slots.releaseUnknown(o.slot)
		return err
	}
	d.slots.releaseUnknown(o.slot)
	return nil
}
