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

// loser classifies an object that is not the key of its request. A rival must meet the same
// conditions as an orphan that may be aborted. With mu held.
func (t *Slots) loser(view *fsm.View, c SlotContent) SlotContent {
	if c.Tag == (ObjectTag{}) {
		c.use, c.why = slotAside, whyForeign
		return c
	}
	if c = t.classifyOrphan(view, c); c.use == slotOrphan {
		c.use = slotDuplicate
	}
	return c
}

// lostTo ends an operation whose slot holds a rival: an object that failed the proof for this
// version, which is the key of its request.
func (t *Slots) lostTo(version *fsm.Version, slot hsm.Slot, tag ObjectTag) {
	view := t.device.node.View()
	t.mu.Lock()
	if t.knows(slot) {
		t.set(slot, t.loser(view, SlotContent{use: slotAside, Tag: tag, ref: version.Ref(), Object: hsm.Object{Slot: slot, Attributes: hsm.Attributes{Tag: tag.Bytes()}}}))
	}
	t.mu.Unlock()
	t.device.Upkeep.WakeUp()
}

// claimDuplicate takes the slot of a rival, if it still holds that rival.
func (t *Slots) claimDuplicate(o orphan) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	c := t.content[o.slot]
	if c == nil || c.use != slotDuplicate || c.Tag != o.tag {
		return false
	}
	t.set(o.slot, SlotContent{use: slotTaken, Tag: o.tag})
	return true
}

// deleteDuplicates deletes rivals. The newest state must have named the winner. In addition, a
// proof must show that the rival is not the winner, or the winner must be destroyed.
func (u *Upkeep) deleteDuplicates(ctx context.Context) error {
	slots := u.device.Slots
	rivals := slots.leftOf(slotDuplicate)
	if len(rivals) == 0 {
		return nil
	}
	if err := u.boot(ctx); err != nil {
		return err
	}
	view, err := u.node.Consistent(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, o := range rivals {
		if !u.device.Creations.inFlight(o.tag.request) && slots.claimDuplicate(o) {
			errs = append(errs, u.deleteDuplicate(ctx, view, o))
		}
	}
	return errors.Join(errs...)
}

// deleteDuplicate deletes one rival. The caller has taken its slot.
func (u *Upkeep) deleteDuplicate(ctx context.Context, view *fsm.View, o orphan) error {
	d := u.device
	version, ok := view.VersionByRequest(o.tag.request)
	var key *fsm.Key
	if ok {
		key, ok = view.KeyByID(version.Key)
	}
	if !ok {
		d.Slots.leave(o.slot) // the next enumeration says what it is
		return nil
	}
	if u.isYounger(o.tag) {
		d.Slots.setAside(o.slot, o.tag, whyYounger)
		return nil
	}
	if !version.State.Live() { // a request's objects are all deleted with its key
		if err := u.node.Joined.Load().Log.SyncAppliedIndex(view.Index()); err != nil {
			d.Slots.leave(o.slot)
			return err
		}
		d.Slots.Discard(ctx, o.slot)
		return nil
	}
	public, err := PublicOf(version)
	if err == nil {
		err = d.Prove(ctx, o.slot, key, version, public)
	}
	switch {
	case errors.Is(err, ErrWrongKey):
		d.Slots.Discard(ctx, o.slot)
		u.node.Logger.Info("upkeep: deleted an object, because another one became the key of its request", "slot", o.slot, "request", o.tag.request)
		return nil
	case err != nil:
		d.Slots.leave(o.slot)
		return err
	}
	d.Slots.leave(o.slot)
	return nil
}
