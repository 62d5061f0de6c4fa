package device

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/operr"
)

// errOutcomeUnknown: an operation failed, and it is not known what its slot holds.
var errOutcomeUnknown = errors.New("outcome unknown")

// pendingLoad is the load of one key, while it is under way. Other callers wait for it.
type pendingLoad struct {
	done chan struct{}
	err  error
}

// AcquireKey returns a version of a key, proven and pinned. It loads the key if the device does not
// hold it. evict allows it to evict other keys for that. The caller must call Release.
func (s *SlotTable) AcquireKey(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*loadedKey, error) {
	closings := s.invalidations.Load()
	r, err := s.acquireOrLoad(ctx, key, version, evict)
	for err != nil && s.invalidations.Load() != closings { // the error is about a device that was erased or changed since
		closings = s.invalidations.Load()
		r, err = s.acquireOrLoad(ctx, key, version, evict)
	}
	if err == nil && r.materialHash != hashMaterial(version) { // a lying leader has changed the version's row since the proof
		s.ReleaseKey(r)
		return nil, fmt.Errorf("%w: the device holds another key as %s@%d than the log now names", ErrWrongKey, key.Name, version.N)
	}
	return r, err
}

func (s *SlotTable) acquireOrLoad(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*loadedKey, error) {
	ref := version.Ref()
	for {
		if r := s.acquireIfLoaded(ref); r != nil {
			return r, nil
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		s.mu.Lock()
		if !s.valid {
			s.mu.Unlock()
			if err := s.ScanIfNeeded(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if r := s.loaded.get(ref); r != nil && r.refCount.Load() >= 0 {
			s.mu.Unlock()
			continue
		}
		running := s.pendingLoads[ref]
		if running == nil {
			running = &pendingLoad{done: make(chan struct{})}
			s.pendingLoads[ref] = running
			s.mu.Unlock()
			r, err := s.loadAndProve(ctx, key, version, evict)
			s.mu.Lock()
			if s.pendingLoads[ref] == running {
				delete(s.pendingLoads, ref)
			}
			s.touched.add(ref) // without waking the reconciler, which would then repeat a load of its own that failed
			s.mu.Unlock()
			running.err = err
			close(running.done)
			return r, err
		}
		s.mu.Unlock()
		select {
		case <-running.done:
			// If the other load failed because its context ended, or because it was not allowed
			// to evict, this call tries again itself.
			err := running.err
			noRoom := errors.Is(err, errDeviceFull) || evict && (errors.Is(err, hsm.ErrFull) || isClashError(err))
			if err != nil && ctx.Err() == nil && !isContextError(err) && !noRoom {
				return nil, err
			}
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

func isContextError(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}

// loadAndProve puts a key into a slot, or takes over the object that is there already,
// and proves it.
func (s *SlotTable) loadAndProve(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*loadedKey, error) {
	d, ref := s.device, version.Ref()
	public, err := ParsePublicKey(version.Material.Public)
	if err != nil {
		return nil, err
	}
	slot, tag, here := s.claimUnproven(ref)
	if !here && s.hasOrphan(version.Request) { // it was listed before this state knew the key
		s.reclassifyAll(d.node.View())
		slot, tag, here = s.claimUnproven(ref)
	}
	if !here {
		tag = d.NewTag(d.node.View(), version.Request)
		if slot, err = s.allocateAndUnwrap(ctx, key, version, tag, evict); err != nil {
			return nil, err
		}
	}
	if err := s.proveIfLive(ctx, slot, key, version, public); err != nil {
		switch {
		case here && errors.Is(err, ErrWrongKey):
			s.releaseAsDuplicate(version, slot, tag)
			return s.loadAndProve(ctx, key, version, evict) // from its blob
		case here:
			s.releaseUnknown(slot) // the object is as it was; the next enumeration finds it again
		default:
			s.DeleteAndRelease(ctx, slot)
		}
		return nil, err
	}
	r, err := s.RegisterKey(slot, version, tag)
	if err == nil {
		d.reconciler.RecordHeld(ref)
	}
	return r, err
}

// proveIfLive proves that the object is the key, if its version is still live. It runs when the object
// is in the device already. So a Destroy that was applied meanwhile is either seen here, or finds
// the object there.
func (s *SlotTable) proveIfLive(ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, public crypto.PublicKey) error {
	now, ok := s.device.node.View().Version(version.Key, version.N)
	if !ok || !now.State.Live() {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is destroyed", key.Name, version.N)}
	}
	return s.device.ProveKey(ctx, slot, key, version, public)
}

// releaseQuarantined leaves an object alone until an operator decides.
func (s *SlotTable) releaseQuarantined(slot hsm.Slot, tag ObjectTag, why string) {
	s.releaseWithContent(slot, SlotContent{state: slotQuarantined, Tag: tag, Object: hsm.Object{Slot: slot}, reason: why})
}

// claimUnproven takes the slot of the object whose tag names this key, if there is one.
func (s *SlotTable) claimUnproven(ref fsm.VersionRef) (hsm.Slot, ObjectTag, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot, ok := s.unproven[ref]
	if !ok {
		return 0, ObjectTag{}, false
	}
	tag := s.keySlots.Get(slot).tag
	s.dropUnprovenLocked(ref)
	s.setLocked(slot, SlotContent{state: slotClaimed, Tag: tag})
	return slot, tag, true
}

// hasOrphan reports whether the device has an orphan of a request.
func (s *SlotTable) hasOrphan(request fsm.RequestID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.orphanCounts[request] > 0
}

// allocateAndUnwrap loads a key from its blob into an empty slot. If the device has slots left but no
// memory, or holds a key that excludes this one, and evict allows it, keys are evicted until the key
// fits.
func (s *SlotTable) allocateAndUnwrap(ctx context.Context, key *fsm.Key, version *fsm.Version, tag ObjectTag, evict bool) (hsm.Slot, error) {
	d := s.device
	if c := d.token.Capabilities(); !c.CanHold(key.Type, version.Material.BlobKind) {
		return 0, d.cannotHoldError(c, key, version)
	}
	if _, err := d.blobFor(key, version); err != nil { // before another key is evicted for it
		return 0, err
	}
	public, err := VersionPublicKey(version)
	if err != nil {
		return 0, err
	}
	slot, err := s.Allocate(ctx, evict, 0)
	if err != nil {
		return 0, err
	}
	attributes := hsm.Attributes{Label: KeyLabel(key.Name, version.N), Tag: tag.Bytes(), Type: key.Type, Expected: public}
	for {
		object, err := d.unwrapVersion(ctx, slot, key, version, attributes)
		if err == nil {
			s.resetMemoryEvictions()
		}
		if err == nil && !publicKeyMayMatch(object, version) {
			s.DeleteAndRelease(ctx, slot)
			return 0, fmt.Errorf("%w: %s@%d unwraps to another public key", ErrWrongKey, key.Name, version.N)
		}
		if err == nil {
			return slot, nil
		}
		if evict && (errors.Is(err, hsm.ErrFull) && s.evictForMemory(ctx) == nil || s.evictConflicting(ctx, err)) {
			continue
		}
		s.releaseAfterError(ctx, slot, err)
		return 0, operr.Wrap(err, "load %s@%d", key.Name, version.N)
	}
}

// cannotHoldError returns why a device with these capabilities cannot hold a key.
func (d *Device) cannotHoldError(c hsm.Capabilities, key *fsm.Key, version *fsm.Version) error {
	if !c.Supports(key.Type) {
		return fmt.Errorf("node: %s cannot hold keys of type %s: %w", d.Serial(), key.Type, hsm.ErrUnsupported)
	}
	return fmt.Errorf("node: %s reads keys that were wrapped as %q, and %s@%d was wrapped as %q: %w",
		d.Serial(), c.BlobKinds, key.Name, version.N, version.Material.BlobKind, hsm.ErrUnsupported)
}

// releaseAfterError ends an operation that failed to fill its slot. After an error that the device defines,
// the slot is empty. After any other error, tidy deletes what may be there.
func (s *SlotTable) releaseAfterError(ctx context.Context, slot hsm.Slot, err error) {
	var known *hsm.Error
	switch {
	case errors.As(err, &known) && errors.Is(err, hsm.ErrSlotUsed):
		s.releaseUnknown(slot) // the slot holds an unknown object
	case errors.As(err, &known):
		s.ReleaseEmpty(slot)
	default:
		s.device.RequestProbe()
		s.DeleteAndRelease(ctx, slot)
	}
}

// DeleteAndRelease deletes what an operation of this node left in its slot: a copy of a committed key, or
// a key that was certainly not proposed.
func (s *SlotTable) DeleteAndRelease(ctx context.Context, slot hsm.Slot) {
	if err := s.device.deleteObject(ctx, slot); err != nil {
		s.device.node.Logger().Warn("device: an object could not be deleted, and will be checked again", "slot", slot, "reason", err)
		s.releaseUnknown(slot)
		return
	}
	s.ReleaseEmpty(slot)
}

// deleteObject empties a slot. An error that is not errOutcomeUnknown means that the object
// is still there.
func (d *Device) deleteObject(ctx context.Context, slot hsm.Slot) error {
	if err := d.node.FencedErr(); err != nil {
		return err
	}
	// A failing disk must not keep a destroyed key in the device. What was read is saved later.
	_ = d.attestations.saveFromCard(context.WithoutCancel(ctx), d.Serial())
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), deleteTimeout)
	defer cancel()
	var err error
	for range 2 {
		_, err = withLogin(ctx, d, func(device hsm.Device) (struct{}, error) { return struct{}{}, device.Delete(ctx, slot) })
		var known *hsm.Error
		if err == nil || errors.Is(err, hsm.ErrNoKey) {
			d.slots.dropCertificateRecord(slot)
			return nil
		}
		if errors.As(err, &known) {
			return err
		}
		objects, listErr := d.listObjects(ctx)
		if listErr != nil {
			return fmt.Errorf("%w: %w", errOutcomeUnknown, err)
		}
		if !slices.ContainsFunc(objects, func(o hsm.Object) bool { return occupiesSlot(o, slot) }) {
			d.slots.dropCertificateRecord(slot)
			return nil
		}
	}
	return err
}

// KeyLabel is the name of a key that people see in the device. If it is too long, its beginning is
// cut off.
func KeyLabel(name string, n uint64) string {
	text := fmt.Sprintf("%s@%d", name, n)
	return text[max(0, len(text)-hsm.MaxLabel):]
}
