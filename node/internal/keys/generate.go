package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// This file does the device's part of creating a key version. The cluster stores a version only as a
// blob (the key wrapped under the DKEK), so a faulty blob would lose the key together with the device.
// The blob is therefore proven before it is committed, usually by unwrapping it into a spare slot and
// testing that copy.
//
// A slot that has been allocated must be released on every path, in one of these ways:
//
//   - ReleaseEmpty, if the slot is still empty.
//   - DeleteAndRelease, to delete the object in it.
//   - ReleaseOrphan, to keep an object for which a proposal may still be committed (an orphan).
//   - RegisterKey, once the object has become a committed version.
//
// If the device's Generate or Unwrap method fails, it releases the slot itself.
//
// The same code serves generation and import. plan.source is the origin of an imported key, and is nil
// for a generated one.

// An uncommittedKey is an object in the device that is to become a key version.
type uncommittedKey struct {
	slot     hsm.Slot
	tag      device.ObjectTag // stored with the object; identifies the request that created it
	object   hsm.Object
	material fsm.Material // what the replicated state will store, including the blob
}

// createProvenObject creates the object that plan describes, wraps it, and proves the blob. The object
// is generated, unwrapped from the plan's import source, or taken over from an earlier attempt at the
// same request.
//
// On success, the caller must release the object's slot. On failure, createProvenObject deletes any
// object that it created.
func (k *Keys) createProvenObject(ctx context.Context, plan *versionPlan) (*uncommittedKey, error) {
	if err := k.prepareDevice(ctx, plan); err != nil {
		return nil, err
	}
	slot, spare, resumed, err := k.acquireSlotPair(ctx, plan)
	if err != nil {
		return nil, err
	}
	k.device.Creations().RecordSlots(plan.requestID, slot, spare)

	var created *uncommittedKey
	if resumed != nil {
		created = &uncommittedKey{slot: slot, tag: resumed.Tag, object: resumed.Object}
	} else {
		created, err = k.generateOrUnwrap(ctx, plan, slot, spare)
		if err != nil {
			return nil, err
		}
	}

	abandonObject := func() {
		if resumed != nil {
			// The earlier attempt's proposal may still be committed, so its object must stay.
			k.device.Slots().ReleaseOrphan(slot, created.tag, created.object)
		} else {
			k.device.Slots().DeleteAndRelease(ctx, slot)
		}
	}
	if err := k.wrapAndProve(ctx, plan, created, spare); err != nil {
		abandonObject()
		return nil, err
	}
	// An attestation is a card's signed statement that it generated the key. The card issues it only
	// once, at generation, so persist it before the commit.
	if attestation := created.object.Attestation; attestation != nil {
		if err := k.device.Attestations().Save(created.material.Public, *attestation); err != nil {
			abandonObject()
			return nil, replog.WrapNotAppended(err) // marks that nothing was proposed
		}
	}
	return created, nil
}

// generateOrUnwrap creates a new object in slot, by generating a key or by unwrapping and checking the
// plan's import source. The result has no material yet. On failure, both slot and spare are released.
func (k *Keys) generateOrUnwrap(ctx context.Context, plan *versionPlan, slot, spare hsm.Slot) (*uncommittedKey, error) {
	tag := k.device.NewTag(k.node.View(), plan.requestID)
	attributes := plan.objectAttributes(tag)

	if plan.source == nil {
		object, err := k.device.Generate(ctx, slot, plan.key.Type, attributes)
		if err != nil {
			k.device.Slots().ReleaseEmpty(spare)
			return nil, fmt.Errorf("generate: %w", err)
		}
		return &uncommittedKey{slot: slot, tag: tag, object: object}, nil
	}

	attributes.Expected = plan.source.file.Public // the public key that the blob should have, if known
	object, err := k.device.Unwrap(ctx, slot, plan.source.file.Blob, attributes)
	if err != nil {
		k.device.Slots().ReleaseEmpty(spare)
		return nil, plan.source.explainUnwrapError(err)
	}
	if err := k.checkUnwrappedObject(ctx, plan, slot, object); err != nil {
		k.device.Slots().ReleaseEmpty(spare)
		k.device.Slots().DeleteAndRelease(ctx, slot)
		return nil, err
	}
	return &uncommittedKey{slot: slot, tag: tag, object: object}, nil
}

// checkUnwrappedObject checks the object that the plan's import source has yielded in slot.
func (k *Keys) checkUnwrappedObject(ctx context.Context, plan *versionPlan, slot hsm.Slot, object hsm.Object) error {
	if err := plan.source.checkMatchesObject(object, plan.key.Type); err != nil {
		return err
	}
	// Refuse a symmetric key that the cluster has or had. It can be recognised only in a device, by the
	// MACs that it computes.
	return k.computeAndCheckImportMAC(ctx, plan, slot)
}

// objectAttributes returns the attributes with which the planned version is stored in a device.
func (p *versionPlan) objectAttributes(tag device.ObjectTag) hsm.Attributes {
	return hsm.Attributes{Label: device.KeyLabel(p.key.Name, p.number), Tag: tag.Bytes(), Type: p.key.Type}
}

// prepareDevice checks that this node's device can create the planned version, and that enough devices
// could hold it. It also sets plan.blobKind, reports the device to the cluster if necessary, and
// ensures that the device's slots have been scanned.
func (k *Keys) prepareDevice(ctx context.Context, plan *versionPlan) error {
	view := k.node.View()
	if err := k.device.CheckUsableIn(view); err != nil {
		// That result is based on the last probe, and the device may have recovered since then.
		_, probeErr := k.device.Probe(ctx)
		if probeErr != nil || k.device.CheckUsable() != nil {
			// If the device is being provisioned during a rekey, report that as the cause.
			return cmp.Or(k.device.RekeyProvisionErr(view), err)
		}
	}
	// During a rekey, a device with the former DKEK may only import keys that are wrapped under that DKEK.
	// isUnderFormerDKEK is false for a nil source.
	if k.device.HasFormerDKEK(view) && !plan.source.isUnderFormerDKEK() {
		return fmt.Errorf("%w, and device %s cannot create keys until it has the new DKEK",
			device.ErrRekey, k.device.Serial())
	}
	var blobKind string // the format of the imported blob; empty for a generated key
	if plan.source != nil {
		blobKind = plan.source.file.Kind
	}
	if err := k.device.CheckKeyType(plan.key.Type, blobKind); err != nil {
		return err
	}
	if plan.source != nil {
		if err := k.device.CheckBlobKind(plan.key.Type, blobKind); err != nil {
			return err
		}
	}

	// Each node reports its device's serial number to the replicated state. The state machine accepts
	// key material only from that device.
	if !k.device.IsReported() {
		if err := k.device.ReportIfChanged(ctx); err != nil {
			return fmt.Errorf("report the device: %w", err)
		}
		if !k.device.IsReported() {
			return device.ErrNotReported
		}
	}

	if err := k.chooseBlobKind(k.node.View(), plan); err != nil {
		return err
	}
	return k.device.Slots().ScanIfNeeded(ctx)
}

// acquireSlotPair allocates a slot for the key and a spare slot for proving its blob, evicting other
// keys if necessary. If resumed is not nil, slot contains the object that an earlier attempt at the
// request left behind, and resumed describes it. Otherwise both slots are empty.
func (k *Keys) acquireSlotPair(
	ctx context.Context, plan *versionPlan,
) (slot, spare hsm.Slot, resumed *device.SlotContent, err error) {
	slots := k.device.Slots()
	// The fast path needs two free slots. It also fails if an earlier attempt has left an object
	// behind.
	if slot, spare, ok := slots.TryAllocatePair(plan.requestID); ok {
		return slot, spare, nil, nil
	}

	// Only one creation at a time may wait for slots. Otherwise concurrent creations could each hold
	// one slot and deadlock while waiting for a second.
	if err := k.slotPairLock.Acquire(ctx); err != nil {
		return 0, 0, nil, err
	}
	defer k.slotPairLock.Release()

	if plan.mayResume {
		slot, resumed = slots.ClaimOrphan(plan.requestID)
	}
	if resumed == nil {
		if slot, err = slots.Allocate(ctx, true /* evict */, 0 /* slots already held */); err != nil {
			return 0, 0, nil, device.TranslateFullError(k.device, err)
		}
	}
	if spare, err = slots.Allocate(ctx, true /* evict */, 1 /* slots already held */); err != nil {
		if resumed != nil {
			slots.ReleaseOrphan(slot, resumed.Tag, resumed.Object)
		} else {
			slots.ReleaseEmpty(slot)
		}
		return 0, 0, nil, device.TranslateFullError(k.device, err)
	}
	return slot, spare, resumed, nil
}

// wrapAndProve wraps the created object, sets created.material, and proves that the blob contains the
// same key as the object. It releases the spare slot whether or not it succeeds.
func (k *Keys) wrapAndProve(ctx context.Context, plan *versionPlan, created *uncommittedKey, spare hsm.Slot) error {
	if err := k.wrapIntoMaterial(ctx, plan, created); err != nil {
		k.device.Slots().ReleaseEmpty(spare)
		return fmt.Errorf("wrap: %w", err)
	}
	blob := created.material.Blob

	// For some key types, a software device can compute the public key directly from the blob.
	supported, err := k.device.ProveBlob(ctx, blob, plan.key.Type, created.object.Public)
	if supported {
		k.device.Slots().ReleaseEmpty(spare)
		return err
	}

	// Otherwise, unwrap the blob into the spare slot and test that copy.
	attributes := plan.objectAttributes(created.tag)
	attributes.Expected = created.object.Public
	_, err = k.device.Unwrap(ctx, spare, blob, attributes)
	if err != nil {
		return fmt.Errorf("unwrap again: %w", err)
	}
	defer k.device.Slots().DeleteAndRelease(ctx, spare)
	public, err := device.ParsePublicKey(created.material.Public)
	if err != nil {
		return err
	}
	// The version is not committed yet, so describe it for ProveKey, which tests the copy with an
	// operation such as a signature.
	version := &fsm.Version{N: plan.number, Request: plan.requestID, Material: created.material}
	return k.device.ProveKey(ctx, spare, &plan.key, version, public)
}

// wrapIntoMaterial wraps the created object and sets created.material. Besides the blob and its origin,
// the material has a value that identifies the key: the public key of a key pair, or a symmetric key's MAC
// of a known message.
func (k *Keys) wrapIntoMaterial(ctx context.Context, plan *versionPlan, created *uncommittedKey) error {
	blob, err := k.device.Wrap(ctx, created.slot, plan.blobKind)
	if err != nil {
		return err
	}
	if len(blob) > fsm.MaxBlobBytes {
		return fmt.Errorf("the wrapped key is too large: %d bytes, and the limit is %d", len(blob), fsm.MaxBlobBytes)
	}

	health := k.device.Health()
	created.material = fsm.Material{
		Blob:        blob,
		BlobKind:    plan.blobKind,
		KCV:         keyblob.KCVOf(blob),
		Maker:       k.node.ID(),
		Serial:      health.Info.Serial,
		Incarnation: created.tag.Incarnation,
	}
	if plan.key.Type.Symmetric() {
		created.material.Check, err = k.device.ComputeCheckValue(
			ctx, created.slot, plan.key.Type, fsm.KeyCheckMessage(plan.requestID))
		return err
	}
	if created.object.Public == nil {
		return errors.New("the device returned no public key")
	}
	created.material.Public, err = keytype.MarshalPublic(created.object.Public)
	return err
}
