package device

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
)

// dropSpares deletes second objects of keys, such as an interrupted proof leaves behind. Each is
// proven first: an object that is not the key may not be deleted here.
func (r *Reconciler) dropSpares(ctx context.Context) error {
	var errs []error
	for _, c := range r.device.slots.claimSpares() { // each slot is taken and must be released
		errs = append(errs, r.dropSpare(ctx, c))
	}
	return errors.Join(errs...)
}

// dropSpare deletes one spare. The caller has taken its slot.
func (r *Reconciler) dropSpare(ctx context.Context, c SlotContent) error {
	d := r.device
	view := r.node.View()
	version, ok := view.Version(c.ref.Key, c.ref.N)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(c.ref.Key)
	}
	if !ok || !version.State.Live() {
		d.slots.leave(c.Object.Slot)
		return nil
	}
	public, err := PublicOf(version)
	if err == nil {
		err = d.Prove(ctx, c.Object.Slot, key, version, public)
	}
	switch {
	case err == nil:
		r.node.Logger().Info("upkeep: deleting a second copy of a key from one of the node's own slots",
			"slot", c.Object.Slot, "key", key.Name, "version", version.N)
		d.slots.Discard(ctx, c.Object.Slot)
		return nil
	case errors.Is(err, ErrWrongKey):
		d.slots.lostTo(version, c.Object.Slot, c.Tag)
		return nil
	}
	d.slots.leave(c.Object.Slot)
	return err
}

// claimSpares takes the slots of the spares whose key has a proven residence.
func (s *Slots) claimSpares() []SlotContent {
	s.mu.Lock()
	defer s.mu.Unlock()
	var spares []SlotContent
	for slot, c := range s.content {
		if c.use == slotSpare && s.held.get(c.ref) != nil {
			spares = append(spares, *c)
			s.set(slot, SlotContent{use: slotTaken, Tag: c.Tag})
		}
	}
	return spares
}
