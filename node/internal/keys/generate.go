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
	d := k.device
	if err := k.prepareDevice(ctx, plan); err != nil {
		return nil, err
	}
	slot, spare, resumed, err := k.acquireSlotPair(ctx, plan)
	if err != nil {
		return nil, err
	}

	var created *uncommittedKey
	if resumed != nil {
		created = &uncommittedKey{slot: slot, tag: resumed.Tag, object: resumed.Object}
	} else {
		created, err = k.generateOrUnwrap(ctx, plan, slot, spare)
		if err != nil {
			return nil, err
		}
	}

	err = k.wrapAndProve(ctx, plan, created, spare)
	// An attestation is a card's signed statement that it generated the key. The card issues it only
	// once, at generation, so persist it before the commit.
	if attestation := created.object.Attestation; err == nil && attestation != nil {
		if err = d.Attestations().Save(created.material.Public, *attestation); err != nil {
			err = replog.WrapNotAppended(err) // tells the caller that nothing was proposed
		}
	}
	if err != nil {
		if resumed != nil {
			// The earlier attempt's proposal may still be committed, so its object must stay.
			d.Slots().ReleaseOrphan(slot, created.tag, created.object)
		} else {
			d.Slots().DeleteAndRelease(ctx, slot)
		}
		return nil, err
	}
	return created, nil
}

// generateOrUnwrap creates a new object in slot, by generating a key or by unwrapping and checking the
// plan's import source. The result has no material yet. On failure, both slot and spare are released.
func (k *Keys) generateOrUnwrap(ctx context.Context, plan *versionPlan, slot, spare hsm.Slot) (*uncommittedKey, error) {
	d := k.device
	tag := d.NewTag(k.node.View(), plan.requestID)
	attributes := plan.objectAttributes(tag)

	if plan.source == nil {
		object, err := d.Generate(ctx, slot, plan.key.Type, attributes)
		if err != nil {
			d.Slots().ReleaseEmpty(spare)
			return nil, fmt.Errorf("generate: %w", err)
		}
		return &uncommittedKey{slot: slot, tag: tag, object: object}, nil
	}

	attributes.Expected = plan.source.file.Public // the public key that the blob should have, if known
	object, err := d.Unwrap(ctx, slot, plan.source.file.Blob, attributes)
	if err != nil {
		d.Slots().ReleaseEmpty(spare)
		return nil, plan.source.explainUnwrapError(err)
	}
	err = plan.source.checkMatchesObject(object, plan.key.Type)
	if err == nil {
		// Refuse a symmetric key that the cluster has or had. It can be recognised only in a device, by
		// the MACs that it computes.
		err = k.computeAndCheckImportMAC(ctx, plan, slot)
	}
	if err != nil {
		d.Slots().ReleaseEmpty(spare)
		d.Slots().DeleteAndRelease(ctx, slot)
		return nil, err
	}
	return &uncommittedKey{slot: slot, tag: tag, object: object}, nil
}

// objectAttributes returns the attributes with which the planned version is stored in a device.
func (p *versionPlan) objectAttributes(tag device.ObjectTag) hsm.Attributes {
	return hsm.Attributes{Label: device.KeyLabel(p.key.Name, p.number), Tag: tag.Bytes(), Type: p.key.Type}
}

// prepareDevice checks that this node's device can create the planned version, and that enough devices
// could hold it. It also sets plan.blobKind, reports the device to the cluster if necessary, and
// ensures that the device's slots have been scanned.
func (k *Keys) prepareDevice(ctx context.Context, plan *versionPlan) error {
	d, view := k.device, k.node.View()
	if err := d.CheckUsableIn(view); err != nil {
		// That result is based on the last probe, and the device may have recovered since then.
		if _, probeErr := d.Probe(ctx); probeErr != nil || d.CheckUsable() != nil {
			// If the device is being provisioned during a rekey, report that as the cause.
			return cmp.Or(d.RekeyProvisionErr(view), err)
		}
	}
	if d.HasFormerDKEK(view) && !plan.source.isUnderFormerDKEK() {
		return fmt.Errorf("%w, and device %s makes no keys until it has the new one", device.ErrRekey, d.Serial())
	}
	var blobKind string
	if plan.source != nil {
		blobKind = plan.source.file.Kind
	}
	if err := d.CheckKeyType(plan.key.Type, blobKind); err != nil {
		return err
	}
	if plan.source != nil {
		if err := d.CheckBlobKind(plan.key.Type, blobKind); err != nil {
			return err
		}
	}

	// Each node reports its device's serial number to the replicated state. The state machine accepts
	// key material only from that device.
	if !d.IsReported() {
		if err := d.ReportIfChanged(ctx); err != nil {
			return fmt.Errorf("report the device: %w", err)
		}
		if !d.IsReported() {
			return device.ErrNotReported
		}
	}

	if err := k.chooseBlobKind(k.node.View(), plan); err != nil {
		return err
	}
	return d.Slots().ScanIfNeeded(ctx)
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
	d := k.device
	blob, err := d.Wrap(ctx, created.slot, plan.blobKind)
	if err == nil && len(blob) > fsm.MaxBlobBytes {
		err = fmt.Errorf("the wrapped key has %d bytes: %d at most", len(blob), fsm.MaxBlobBytes)
	}
	if err == nil {
		err = k.fillMaterial(ctx, plan, created, blob)
	}
	if err != nil {
		d.Slots().ReleaseEmpty(spare)
		return fmt.Errorf("wrap: %w", err)
	}

	// For some key types, a software device can compute the public key directly from the blob.
	if supported, err := d.ProveBlob(ctx, blob, plan.key.Type, created.object.Public); supported {
		d.Slots().ReleaseEmpty(spare)
		return err
	}

	// Otherwise, unwrap the blob into the spare slot and test that copy.
	attributes := plan.objectAttributes(created.tag)
	attributes.Expected = created.object.Public
	_, err = d.Unwrap(ctx, spare, blob, attributes)
	if err != nil {
		return fmt.Errorf("unwrap again: %w", err)
	}
	defer d.Slots().DeleteAndRelease(ctx, spare)
	public, err := device.ParsePublicKey(created.material.Public)
	if err != nil {
		return err
	}
	// The version is not committed yet, so describe it for ProveKey, which tests the copy with an
	// operation such as a signature.
	version := &fsm.Version{N: plan.number, Request: plan.requestID, Material: created.material}
	return d.ProveKey(ctx, spare, &plan.key, version, public)
}

// fillMaterial sets created.material. Besides the blob and its origin, the material has a value that
// identifies the key: the public key of a key pair, or a symmetric key's MAC of a known message.
func (k *Keys) fillMaterial(ctx context.Context, plan *versionPlan, created *uncommittedKey, blob []byte) (err error) {
	d := k.device
	health := d.Health()
	created.material = fsm.Material{
		Blob:        blob,
		BlobKind:    plan.blobKind,
		KCV:         keyblob.KCVOf(blob),
		Maker:       k.node.ID(),
		Serial:      health.Info.Serial,
		Incarnation: created.tag.Incarnation,
	}
	if plan.key.Type.Symmetric() {
		created.material.Check, err = d.ComputeCheckValue(
			ctx, created.slot, plan.key.Type, fsm.KeyCheckMessage(plan.requestID))
		return err
	}
	if created.object.Public == nil {
		return errors.New("the device gave no public key")
	}
	created.material.Public, err = keytype.MarshalPublic(created.object.Public)
	return err
}
