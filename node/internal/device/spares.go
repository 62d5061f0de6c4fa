package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// deleteSpares deletes second objects of keys, such as an interrupted proof leaves behind. Each is
// proven first: an object that is not the key may not be deleted here.
func (r *Reconciler) deleteSpares(ctx context.Context) error {
	var errs []error
	for _, c := range r.device.slots.claimSpares() { // each slot is taken and must be released
		errs = append(errs, r.deleteSpare(ctx, c))
	}
	return errors.Join(errs...)
}

// deleteSpare deletes one spare. The caller has taken its slot.
func (r *Reconciler) deleteSpare(ctx context.Context, c SlotContent) error {
	d := r.device
	view := r.node.View()
	version, ok := view.Version(c.ref.Key, c.ref.N)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(c.ref.Key)
	}
	if !ok || !version.State.Live() {
		d.slots.releaseUnknown(c.Object.Slot)
		return nil
	}
	public, err := VersionPublicKey(version)
	if err == nil {
		err = d.ProveKey(ctx, c.Object.Slot, key, version, public)
	}
	switch {
	case err == nil:
		r.node.Logger().Info("upkeep: deleting a second copy of a key from one of the node's own slots",
			"slot", c.Object.Slot, "key", key.Name, "version", version.N)
		d.slots.DeleteAndRelease(ctx, c.Object.Slot)
		return nil
	case errors.Is(err, ErrWrongKey):
		d.slots.releaseAsDuplicate(version, c.Object.Slot, c.Tag)
		return nil
	}
	d.slots.releaseUnknown(c.Object.Slot)
	return err
}

// claimSpares takes the slots of the spares whose key has a proven residence.
func (s *SlotTable) claimSpares() []SlotContent {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spares []SlotContent
	for slot, c := range s.otherSlots {
		if c.state == slotSpare && s.loaded.get(c.ref) != nil {
			spares = append(spares, *c)
			s.setLocked(slot, SlotContent{state: slotClaimed, Tag: c.Tag})
		}
	}
	return spares
}
