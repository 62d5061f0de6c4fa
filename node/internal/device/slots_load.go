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

// errDoubtful: an operation failed, and it is not known what its slot holds.
var errDoubtful = errors.New("outcome unknown")

// keyLoad is the load of one key, while it is under way. Other callers wait for it.
type keyLoad struct {
	done chan struct{}
	err  error
}

// Acquire returns a version of a key, proven and pinned. It loads the key if the device does not
// hold it. evict allows it to evict other keys for that. The caller must call Release.
func (s *Slots) Acquire(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*residence, error) {
	closings := s.closings.Load()
	r, err := s.acquire(ctx, key, version, evict)
	for err != nil && s.closings.Load() != closings { // the error is about a device that was erased or changed since
		closings = s.closings.Load()
		r, err = s.acquire(ctx, key, version, evict)
	}
	if err == nil && r.identity != identityOf(version) { // a lying leader has changed the version's row since the proof
		s.Release(r)
		return nil, fmt.Errorf("%w: the device holds another key as %s@%d than the log now names", ErrWrongKey, key.Name, version.N)
	}
	return r, err
}

func (s *Slots) acquire(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*residence, error) {
	ref := version.Ref()
	for {
		if r := s.pin(ref); r != nil {
			return r, nil
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		s.mu.Lock()
		if !s.isOpen {
			s.mu.Unlock()
			if err := s.Open(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if r := s.held.get(ref); r != nil && r.pins.Load() >= 0 {
			s.mu.Unlock()
			continue
		}
		running := s.loads[ref]
		if running == nil {
			running = &keyLoad{done: make(chan struct{})}
			s.loads[ref] = running
			s.mu.Unlock()
			r, err := s.load(ctx, key, version, evict)
			s.mu.Lock()
			if s.loads[ref] == running {
				delete(s.loads, ref)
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
			noRoom := errors.Is(err, errDeviceFull) || evict && (errors.Is(err, hsm.ErrFull) || isClash(err))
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

// load puts a key into a slot, or takes over the object that is there already,
// and proves it.
func (s *Slots) load(ctx context.Context, key *fsm.Key, version *fsm.Version, evict bool) (*residence, error) {
	d, ref := s.device, version.Ref()
	public, err := ParsePublic(version.Material.Public)
	if err != nil {
		return nil, err
	}
	slot, tag, here := s.claimFound(ref)
	if !here && s.hasOrphan(version.Request) { // it was listed before this state knew the key
		s.recognise(d.node.View())
		slot, tag, here = s.claimFound(ref)
	}
	if !here {
		tag = d.Tag(d.node.View(), version.Request)
		if slot, err = s.unwrap(ctx, key, version, tag, evict); err != nil {
			return nil, err
		}
	}
	if err := s.check(ctx, slot, key, version, public); err != nil {
		switch {
		case here && errors.Is(err, ErrWrongKey):
			s.lostTo(version, slot, tag)
			return s.load(ctx, key, version, evict) // from its blob
		case here:
			s.leave(slot) // the object is as it was; the next enumeration finds it again
		default:
			s.Discard(ctx, slot)
		}
		return nil, err
	}
	r, err := s.Settle(slot, version, tag)
	if err == nil {
		d.reconciler.Holds(ref)
	}
	return r, err
}

// check proves that the object is the key, if its version is still live. It runs when the object
// is in the device already. So a Destroy that was applied meanwhile is either seen here, or finds
// the object there.
func (s *Slots) check(ctx context.Context, slot hsm.Slot, key *fsm.Key, version *fsm.Version, public crypto.PublicKey) error {
	now, ok := s.device.node.View().Version(version.Key, version.N)
	if !ok || !now.State.Live() {
		return &fsm.Error{Code: fsm.WrongState, Message: fmt.Sprintf("%s@%d is destroyed", key.Name, version.N)}
	}
	return s.device.Prove(ctx, slot, key, version, public)
}

// setAside leaves an object alone until an operator decides.
func (s *Slots) setAside(slot hsm.Slot, tag ObjectTag, why string) {
	s.record(slot, SlotContent{use: slotAside, Tag: tag, Object: hsm.Object{Slot: slot}, why: why})
}

// claimFound takes the slot of the object whose tag names this key, if there is one.
func (s *Slots) claimFound(ref fsm.VersionRef) (hsm.Slot, ObjectTag, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot, ok := s.found[ref]
	if !ok {
		return 0, ObjectTag{}, false
	}
	tag := s.keys.Get(slot).tag
	s.unfind(ref)
	s.set(slot, SlotContent{use: slotTaken, Tag: tag})
	return slot, tag, true
}

// hasOrphan reports whether the device has an orphan of a request.
func (s *Slots) hasOrphan(request fsm.RequestID) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.unclaimed[request] > 0
}

// unwrap loads a key from its blob into an empty slot. If the device has slots left but no
// memory, or holds a key that excludes this one, and evict allows it, keys are evicted until the key
// fits.
func (s *Slots) unwrap(ctx context.Context, key *fsm.Key, version *fsm.Version, tag ObjectTag, evict bool) (hsm.Slot, error) {
	d := s.device
	if c := d.token.Capabilities(); !c.CanHold(key.Type, version.Material.BlobKind) {
		return 0, d.cannotHold(c, key, version)
	}
	if _, err := d.blobFor(key, version); err != nil { // before another key is evicted for it
		return 0, err
	}
	public, err := PublicOf(version)
	if err != nil {
		return 0, err
	}
	slot, err := s.Take(ctx, evict, 0)
	if err != nil {
		return 0, err
	}
	attributes := hsm.Attributes{Label: Label(key.Name, version.N), Tag: tag.Bytes(), Type: key.Type, Expected: public}
	for {
		object, err := d.load(ctx, slot, key, version, attributes)
		if err == nil {
			s.fitted()
		}
		if err == nil && !samePublic(object, version) {
			s.Discard(ctx, slot)
			return 0, fmt.Errorf("%w: %s@%d unwraps to another public key", ErrWrongKey, key.Name, version.N)
		}
		if err == nil {
			return slot, nil
		}
		if evict && (errors.Is(err, hsm.ErrFull) && s.freeSlot(ctx) == nil || s.evictConflicting(ctx, err)) {
			continue
		}
		s.tidy(ctx, slot, err)
		return 0, operr.Wrap(err, "load %s@%d", key.Name, version.N)
	}
}

// cannotHold returns why a device with these capabilities cannot hold a key.
func (d *Device) cannotHold(c hsm.Capabilities, key *fsm.Key, version *fsm.Version) error {
	if !c.Supports(key.Type) {
		return fmt.Errorf("node: %s cannot hold keys of type %s: %w", d.Serial(), key.Type, hsm.ErrUnsupported)
	}
	return fmt.Errorf("node: %s reads keys that were wrapped as %q, and %s@%d was wrapped as %q: %w",
		d.Serial(), c.BlobKinds, key.Name, version.N, version.Material.BlobKind, hsm.ErrUnsupported)
}

// tidy ends an operation that failed to fill its slot. After an error that the device defines,
// the slot is empty. After any other error, tidy deletes what may be there.
func (s *Slots) tidy(ctx context.Context, slot hsm.Slot, err error) {
	var known *hsm.Error
	switch {
	case errors.As(err, &known) && errors.Is(err, hsm.ErrSlotUsed):
		s.leave(slot) // the slot holds an unknown object
	case errors.As(err, &known):
		s.PutBack(slot)
	default:
		s.device.Suspect()
		s.Discard(ctx, slot)
	}
}

// Discard deletes what an operation of this node left in its slot: a copy of a committed key, or
// a key that was certainly not proposed.
func (s *Slots) Discard(ctx context.Context, slot hsm.Slot) {
	if err := s.device.erase(ctx, slot); err != nil {
		s.device.node.Logger().Warn("device: an object could not be deleted, and will be checked again", "slot", slot, "reason", err)
		s.leave(slot)
		return
	}
	s.PutBack(slot)
}

// erase empties a slot. An error that is not errDoubtful means that the object
// is still there.
func (d *Device) erase(ctx context.Context, slot hsm.Slot) error {
	if err := d.node.FencedErr(); err != nil {
		return err
	}
	// A failing disk must not keep a destroyed key in the device. What was read is saved later.
	_ = d.attestations.rescue(context.WithoutCancel(ctx), d.Serial())
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTime)
	defer cancel()
	var err error
	for range 2 {
		_, err = withLogin(ctx, d, func(device hsm.Device) (struct{}, error) { return struct{}{}, device.Delete(ctx, slot) })
		var known *hsm.Error
		if err == nil || errors.Is(err, hsm.ErrNoKey) {
			d.slots.forgetCertificate(slot)
			return nil
		}
		if errors.As(err, &known) {
			return err
		}
		objects, listErr := d.list(ctx)
		if listErr != nil {
			return fmt.Errorf("%w: %w", errDoubtful, err)
		}
		if !slices.ContainsFunc(objects, func(o hsm.Object) bool { return occupies(o, slot) }) {
			d.slots.forgetCertificate(slot)
			return nil
		}
	}
	return err
}

// Label is the name of a key that people see in the device. If it is too long, its beginning is
// cut off.
func Label(name string, n uint64) string {
	text := fmt.Sprintf("%s@%d", name, n)
	return text[max(0, len(text)-hsm.MaxLabel):]
}
