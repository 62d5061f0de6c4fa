package device

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// taggedSlot is an object of this node that is no key, as far as the node knows.
type taggedSlot struct {
	slot hsm.Slot
	tag  ObjectTag
}

// reasonNewerThanLog is the reason for keeping aside an object that isNewerThanLog reports.
const reasonNewerThanLog = "the state is older than this object: the cluster or this node was restored from an old copy"

// sweepOrphans finds out what became of objects without a key, and deletes those that an applied Abort
// names. If a key and its Abort compete, the one that is committed first wins.
func (r *Reconciler) sweepOrphans(ctx context.Context) (time.Duration, error) {
	d := r.device
	if d.CheckUsable() != nil {
		return 0, nil
	}
	var errs []error
	if orphans := d.slots.slotsInState(slotOrphan); len(orphans) > 0 {
		// Without a quorum, an orphan may be a key that this node does not know yet.
		if err := r.checkMayDelete(ctx); err != nil {
			return 0, err
		}
		view, err := r.node.LatestView(ctx)
		if err != nil {
			return 0, err
		}
		for _, o := range orphans {
			errs = append(errs, r.resolveOrphan(ctx, view, o))
		}
	}
	errs = append(errs, r.deleteDuplicates(ctx), r.deleteAborted(ctx))
	return 0, errors.Join(errs...)
}

// awaitOrphanSweep gives the sweep a moment for the orphans that are left. Until their requests are aborted, they look like
// the only copies of keys.
func (d *Device) awaitOrphanSweep(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, 2*maxTaskDelay)
	defer cancel()
	for len(d.slots.slotsInState(slotOrphan)) > 0 && wait.Sleep(ctx, minTaskDelay) {
		d.Reconciler().WakeUp()
	}
}

// checkMayDelete makes one linearizable read after the start. Before that, nothing is deleted that the log
// has to decide on. Nor is it after the host was put back, until operators have signed a plan,
// or on a fenced node.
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

// isNewerThanLog reports whether an object is younger than the log with which this node started, and
// was not made by this process. That log is then an old copy: a node makes objects only at states
// that are in its log. The object may have become a key in the part that is missing. The state
// cannot tell, because new commands take it past the object's index.
func (r *Reconciler) isNewerThanLog(tag ObjectTag) bool {
	return tag.index > r.membership.Log.LastIndexAtOpen() && !r.device.creations.hasUnresolvedAttempt(tag.request)
}

// resolveOrphan aborts the request of one orphan, unless the request has made a key after all.
func (r *Reconciler) resolveOrphan(ctx context.Context, view *fsm.View, o taggedSlot) error {
	slots := r.device.slots
	if r.device.creations.isInFlight(o.tag.request) {
		return nil
	}
	if _, ok := view.VersionByRequest(o.tag.request); ok {
		slots.reclassifyAll(view)
		return nil
	}
	if _, ok := view.Aborted(o.tag.request); ok {
		return nil
	}
	if r.isNewerThanLog(o.tag) {
		slots.quarantineOrphan(o, reasonNewerThanLog)
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
	defer cancel()
	_, err := r.node.ProposeAsSelf(ctx, &fsm.Abort{Request: o.tag.request, Incarnation: o.tag.Incarnation, Index: o.tag.index, Node: r.node.ID()})
	var refused *fsm.Error
	switch {
	case errors.Is(err, fsm.Exists):
		return nil // recognised when this node's state knows the key
	case errors.Is(err, fsm.WrongState):
		return nil // aborted for another node's object of this request: ours follows
	case errors.As(err, &refused) && refused.Code == fsm.Conflict:
		slots.quarantineOrphan(o, refused.Message)
		return nil
	}
	return err
}

// deleteAborted deletes the objects of this node's aborted requests, and confirms
// each after an enumeration that does not show it.
func (r *Reconciler) deleteAborted(ctx context.Context) error {
	var own []*fsm.Aborted
	for a := range r.node.View().Aborts() {
		if a.Node == r.node.ID() && !r.device.creations.isInFlight(a.Request) {
			own = append(own, a)
		}
	}
	if len(own) == 0 {
		return nil
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return err
	}
	named := make(map[fsm.RequestID]bool, len(own))
	for _, a := range own {
		if err := r.membership.Log.SyncAppliedIndex(a.Index); err != nil {
			return err
		}
		named[a.Request] = true
	}
	left, err := r.device.deleteByRequests(ctx, named)
	if err != nil {
		return err
	}
	var errs []error
	for _, a := range own {
		if left[a.Request] {
			continue
		}
		confirming, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(confirming, &fsm.AbortConfirm{Request: a.Request, Node: r.node.ID()})
		cancel()
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// deleteByRequests deletes the objects of these requests, which an applied Abort or Destroy names, and
// lists the device again. left has the requests of which an object is still there. Only the
// device's own list counts, not the table of slots, except that the table knows the keys of objects
// without a tag.
func (d *Device) deleteByRequests(ctx context.Context, named map[fsm.RequestID]bool) (left map[fsm.RequestID]bool, err error) {
	began := d.slots.currentChangeSeq()
	view := d.node.View()
	_, all := d.slots.slotsForRequests(view, named)
	listed, blank, err := d.listForRequests(ctx, named, all)
	if err != nil {
		return nil, err
	}
	view = d.node.View()
	untagged, _ := d.slots.slotsForRequests(view, named)
	var errs []error
	for _, object := range listed {
		if _, is := matchRequest(view, object, named, untagged); !is || !d.slots.claimForDeletion(object.Slot, began) {
			continue
		}
		if err := d.deleteObject(ctx, object.Slot); err != nil {
			d.slots.releaseUnknown(object.Slot)
			errs = append(errs, fmt.Errorf("node: delete the object in slot %d: %w", object.Slot, err))
			continue
		}
		d.slots.ReleaseEmpty(object.Slot)
	}
	if err := d.Sync(ctx); err != nil && !blank {
		return nil, errors.Join(append(errs, err)...)
	}
	if listed, _, err = d.listForRequests(ctx, named, all); err != nil {
		return nil, errors.Join(append(errs, err)...)
	}
	left = make(map[fsm.RequestID]bool)
	for _, object := range listed {
		if request, is := matchRequest(view, object, named, untagged); is {
			left[request] = true
		}
	}
	return left, errors.Join(errs...)
}

// matchRequest reports to which of these requests an object belongs, if to any. If the request made a
// key, an object with another public key is not that key and does not count. untagged has the
// requests of objects without a tag.
func matchRequest(view *fsm.View, object hsm.Object, named map[fsm.RequestID]bool, untagged map[hsm.Slot]fsm.RequestID) (request fsm.RequestID, is bool) {
	tag, ours := parseTag(object.Tag)
	if request, is = tag.request, named[tag.request]; !ours {
		request, is = untagged[object.Slot]
	}
	if !is {
		return request, false
	}
	version, ok := view.VersionByRequest(request)
	return request, !ok || publicKeyMayMatch(object, version)
}

// listForRequests lists the objects in the device: with all every one, otherwise at least those whose tags name one of
// these requests. A blank device has none.
func (d *Device) listForRequests(ctx context.Context, requests map[fsm.RequestID]bool, all bool) (objects []hsm.Object, blank bool, err error) {
	info, err := d.token.Info(ctx)
	if err != nil || info.State == hsm.Blank {
		return nil, err == nil, err
	}
	if all {
		objects, err = d.listObjects(ctx)
		return objects, false, err
	}
	objects, err = d.searchObjects(ctx, func(device hsm.Searcher) (objects []hsm.Object, err error) {
		for request := range requests {
			found, err := device.Find(ctx, request)
			if err != nil {
				return nil, err
			}
			objects = append(objects, found...)
		}
		return objects, nil
	})
	return objects, false, err
}

// slotsInState returns the objects with this use: slotOrphan or slotDuplicate.
func (s *SlotTable) slotsInState(use slotState) []taggedSlot {
	s.mu.Lock()
	defer s.mu.Unlock()
	var list []taggedSlot
	for slot, c := range s.otherSlots {
		if c.state == use {
			list = append(list, taggedSlot{slot, c.Tag})
		}
	}
	return list
}

func (s *SlotTable) quarantineOrphan(o taggedSlot, why string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.otherSlots[o.slot]; c != nil && c.state == slotOrphan && c.Tag == o.tag {
		s.setLocked(o.slot, SlotContent{state: slotQuarantined, Tag: o.tag, Object: c.Object, reason: why, provisional: true})
		s.device.RequestProbe()
	}
}

// currentChangeSeq counts the changes of what the slots hold.
func (s *SlotTable) currentChangeSeq() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changeSeq
}

// claimForDeletion takes a slot whose object is to be deleted, if no operation owns it. The object is from
// an enumeration that began when changes had the value began. If the slot has changed since, it
// holds another object and is left alone.
func (s *SlotTable) claimForDeletion(slot hsm.Slot, began uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.contentLocked(slot)
	switch {
	case !s.valid:
		return false
	case c == nil:
		s.markUnknownLocked(slot)
		return false
	case c.state == slotClaimed || c.changeSeq > began:
		return false
	case c.state == slotLoaded:
		r := s.loaded.get(c.ref)
		return r != nil && s.withdrawIfIdleLocked(r)
	}
	s.dropUnprovenAtLocked(slot)
	s.setLocked(slot, SlotContent{state: slotClaimed})
	return true
}
