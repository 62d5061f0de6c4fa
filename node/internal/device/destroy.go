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

// proposeDueDestroys commits the Destroy of versions whose waiting time is over. Only the leader does
// this.
func (r *Reconciler) proposeDueDestroys(ctx context.Context) (time.Duration, error) {
	if !r.membership.Log.IsLeader() {
		return 0, nil
	}
	now := r.node.Now().UnixMilli()
	var due []fsm.VersionRef
	next := time.Duration(0)
	view := r.node.View()
	for v := range view.PendingVersions() {
		if key, ok := view.KeyByID(v.Key); ok && r.rules.IsRuleMissing(view, key.Name) {
			continue // the log did not know the rule when it accepted this deletion
		}
		if v.DeleteAfter > now {
			next = time.Duration(v.DeleteAfter-now) * time.Millisecond
			break
		}
		due = append(due, v.Ref())
	}
	for batch := range slices.Chunk(due, fsm.MaxBatchItems/2) {
		proposing, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.LatestView(proposing) // which fails if the host was put back
		if err == nil {
			_, err = r.node.ProposeAsSelf(proposing, &fsm.Destroy{Items: batch})
		}
		cancel()
		if err != nil {
			return time.Second, err // taken back meanwhile, or no quorum
		}
	}
	return next, nil
}

// deleteDestroyed deletes the destroyed versions that this device still has to confirm, and
// confirms those that a later enumeration does not show. It also deletes destroyed versions that
// are in the device although it has confirmed them: a node that starts goes through earlier
// states again, in which they are live, and may load them.
func (r *Reconciler) deleteDestroyed(ctx context.Context) (time.Duration, error) {
	d, view := r.device, r.node.View()
	named := make(map[fsm.RequestID]bool)
	refs := make(map[fsm.RequestID]fsm.VersionRef)
	index := uint64(0)
	for stone := range view.TombstonesAwaiting(r.node.ID()) {
		if version, ok := view.Version(stone.Key, stone.N); ok {
			named[version.Request], refs[version.Request] = true, version.Ref()
			index = max(index, stone.Index)
		}
	}
	for _, version := range d.slots.collectDestroyed(view) {
		named[version.Request] = true
		index = view.Index() // which is past its Destroy
	}
	if len(named) == 0 {
		return 0, nil
	}
	if h := d.health.Load(); d.CheckUsable() != nil && (h == nil || h.Info.State != hsm.Blank) {
		return 0, nil // the device can neither delete nor list
	}
	if err := r.checkMayDelete(ctx); err != nil {
		return 0, err
	}
	if err := r.membership.Log.SyncAppliedIndex(index); err != nil {
		return 0, err
	}
	if d.CheckUsable() == nil {
		if err := d.slots.ScanIfNeeded(ctx); err != nil {
			return time.Second, err
		}
		if d.slots.identifySymmetricKeys(ctx) {
			return time.Second, nil
		}
	}
	left, err := d.deleteByRequests(ctx, named)
	if left == nil {
		return time.Second, err
	}
	var confirmed []fsm.VersionRef
	for request, ref := range refs {
		if !left[request] {
			confirmed = append(confirmed, ref)
		}
	}
	errs := []error{err, r.proposeDestroyConfirm(ctx, confirmed)}
	if len(left) > 0 {
		return 100 * time.Millisecond, errors.Join(errs...) // still in use
	}
	return 0, errors.Join(errs...)
}

// markDestroyed notes that the device holds a version that is destroyed.
func (s *SlotTable) markDestroyed(ref fsm.VersionRef) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.destroyed[ref] = true
}

// collectDestroyed returns the destroyed versions of which the device holds an object: those that were given to doom, and spares.
func (s *SlotTable) collectDestroyed(view *fsm.View) (versions []*fsm.Version) {
	s.mu.Lock()
	defer s.mu.Unlock()
	add := func(ref fsm.VersionRef) {
		if version, ok := view.Version(ref.Key, ref.N); ok && !version.State.Live() {
			versions = append(versions, version)
		}
	}
	for ref := range s.destroyed {
		if _, found := s.unproven[ref]; found || s.loaded.get(ref) != nil {
			add(ref)
		} else {
			delete(s.destroyed, ref)
		}
	}
	for _, c := range s.otherSlots {
		if c.state == slotSpare {
			add(c.ref)
		}
	}
	return versions
}

func (r *Reconciler) proposeDestroyConfirm(ctx context.Context, refs []fsm.VersionRef) error {
	for batch := range slices.Chunk(refs, fsm.MaxBatchItems) {
		proposing, cancel := context.WithTimeout(ctx, local.ProposeTimeout)
		_, err := r.node.ProposeAsSelf(proposing, &fsm.DestroyConfirm{Node: r.node.ID(), Serial: r.device.Serial(), Items: batch})
		cancel()
		if err != nil {
			return err
		}
	}
	return nil
}
