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

// uncommittedKey is an object in the device whose backup is proven. It becomes a key when it is
// committed.
type uncommittedKey struct {
	slot     hsm.Slot
	tag      device.ObjectTag
	object   hsm.Object
	material fsm.Material
}

// createProvenObject makes a key in one slot, or unwraps a given one, and proves its backup in another
// slot. After an error, it leaves nothing new in the device.
func (k *Keys) createProvenObject(ctx context.Context, m *versionPlan) (*uncommittedKey, error) {
	d := k.device
	if err := k.prepareDevice(ctx, m); err != nil {
		return nil, err
	}
	slot, spare, resumed, err := k.acquireSlotPair(ctx, m)
	if err != nil {
		return nil, err
	}
	made := &uncommittedKey{slot: slot}
	if resumed != nil {
		made.tag, made.object = resumed.Tag, resumed.Object
	} else {
		made.tag = d.NewTag(k.node.View(), m.requestID)
		attributes := hsm.Attributes{Label: device.KeyLabel(m.key.Name, m.number), Tag: made.tag.Bytes(), Type: m.key.Type}
		if m.source != nil {
			attributes.Expected = m.source.file.Public
			made.object, err = d.Unwrap(ctx, slot, m.source.file.Blob, attributes)
		} else {
			made.object, err = d.Generate(ctx, slot, m.key.Type, attributes)
		}
		if err != nil {
			d.Slots().ReleaseEmpty(spare)
			if m.source != nil {
				return nil, m.source.explainUnwrapError(err)
			}
			return nil, fmt.Errorf("generate: %w", err)
		}
		if err = m.source.checkMatchesObject(made.object, m.key.Type); err == nil {
			err = k.computeAndCheckImportMAC(ctx, m, slot)
		}
		if err != nil {
			d.Slots().ReleaseEmpty(spare)
			d.Slots().DeleteAndRelease(ctx, slot)
			return nil, err
		}
	}
	err = k.wrapAndProve(ctx, m, made, spare)
	if statement := made.object.Attestation; err == nil && statement != nil {
		if err = d.Attestations().Save(made.material.Public, *statement); err != nil {
			err = replog.WrapNotAppended(err)
		}
	}
	if err != nil {
		if resumed != nil {
			d.Slots().ReleaseOrphan(slot, made.tag, made.object)
		} else {
			d.Slots().DeleteAndRelease(ctx, slot)
		}
		return nil, err
	}
	return made, nil
}

// prepareDevice checks that the device can make this key, that the cluster knows the device, and that
// enough devices could hold the key.
func (k *Keys) prepareDevice(ctx context.Context, m *versionPlan) error {
	d, view := k.device, k.node.View()
	if err := d.CheckUsableIn(view); err != nil {
		if _, lookErr := d.Probe(ctx); lookErr != nil || d.CheckUsable() != nil {
			return cmp.Or(d.RekeyProvisionErr(view), err)
		}
	}
	if d.HasFormerDKEK(view) && !m.source.isUnderFormerDKEK() {
		return fmt.Errorf("%w, and device %s makes no keys until it has the new one", device.ErrRekey, d.Serial())
	}
	if err := d.CheckKeyType(m.key.Type, m.source != nil); err != nil {
		return err
	}
	if m.source != nil {
		if err := d.CheckBlobKind(m.key.Type, m.source.file.Kind); err != nil {
			return err
		}
	}
	if !d.IsReported() {
		if err := d.ReportIfChanged(ctx); err != nil {
			return fmt.Errorf("report the device: %w", err)
		}
		if !d.IsReported() {
			return device.ErrNotReported
		}
	}
	if err := k.chooseBlobKind(k.node.View(), m); err != nil {
		return err
	}
	return d.Slots().ScanIfNeeded(ctx)
}

// acquireSlotPair takes a slot for the key and one for its proof. If they are not free, one creation at
// a time waits for both: otherwise many creations could hold one slot each and wait for ever. A
// retry continues with the object that its first try left.
func (k *Keys) acquireSlotPair(ctx context.Context, m *versionPlan) (slot, spare hsm.Slot, resumed *device.SlotContent, err error) {
	slots := k.device.Slots()
	if slot, spare, ok := slots.TryAllocatePair(m.requestID); ok {
		return slot, spare, nil, nil
	}
	if err := k.slotPairLock.Take(ctx); err != nil {
		return 0, 0, nil, err
	}
	defer k.slotPairLock.Give()
	if m.mayResume {
		slot, resumed = slots.ClaimOrphan(m.requestID)
	}
	if resumed == nil {
		if slot, err = slots.Allocate(ctx, true, 0); err != nil {
			return 0, 0, nil, device.TranslateFullError(k.device, err)
		}
	}
	if spare, err = slots.Allocate(ctx, true, 1); err != nil {
		if resumed != nil {
			slots.ReleaseOrphan(slot, resumed.Tag, resumed.Object)
		} else {
			slots.ReleaseEmpty(slot)
		}
		return 0, 0, nil, device.TranslateFullError(k.device, err)
	}
	return slot, spare, resumed, nil
}

// wrapAndProve wraps the key and proves what it wrapped. Most devices must unwrap it into the spare slot for
// that, and use the copy. Then wrapAndProve deletes the copy.
func (k *Keys) wrapAndProve(ctx context.Context, m *versionPlan, made *uncommittedKey, spare hsm.Slot) error {
	d := k.device
	blob, err := d.Wrap(ctx, made.slot, m.blobKind)
	if err == nil && len(blob) > fsm.MaxBlobBytes {
		err = fmt.Errorf("the wrapped key has %d bytes: %d at most", len(blob), fsm.MaxBlobBytes)
	}
	if err == nil {
		err = k.fillMaterial(ctx, m, made, blob)
	}
	if err != nil {
		d.Slots().ReleaseEmpty(spare)
		return fmt.Errorf("wrap: %w", err)
	}
	if known, err := d.ProveBlob(ctx, blob, m.key.Type, made.object.Public); known {
		d.Slots().ReleaseEmpty(spare)
		return err
	}
	attributes := hsm.Attributes{Label: device.KeyLabel(m.key.Name, m.number), Tag: made.tag.Bytes(), Type: m.key.Type}
	attributes.Expected = made.object.Public
	_, err = d.Unwrap(ctx, spare, blob, attributes)
	if err != nil {
		return fmt.Errorf("unwrap again: %w", err)
	}
	defer d.Slots().DeleteAndRelease(ctx, spare)
	public, err := device.ParsePublicKey(made.material.Public)
	if err != nil {
		return err
	}
	version := &fsm.Version{N: m.number, Request: m.requestID, Material: made.material}
	return d.ProveKey(ctx, spare, &m.key, version, public)
}

// fillMaterial fills in what the cluster keeps of the key.
func (k *Keys) fillMaterial(ctx context.Context, m *versionPlan, made *uncommittedKey, blob []byte) (err error) {
	d := k.device
	health := d.Health()
	made.material = fsm.Material{
		Blob: blob, BlobKind: m.blobKind, KCV: keyblob.KCVOf(blob),
		Maker: k.node.ID(), Serial: health.Info.Serial, Incarnation: made.tag.Incarnation,
	}
	if m.key.Type.Symmetric() {
		made.material.Check, err = d.ComputeCheckValue(ctx, made.slot, m.key.Type, fsm.KeyCheckMessage(m.requestID))
		return err
	}
	if made.object.Public == nil {
		return errors.New("the device gave no public key")
	}
	made.material.Public, err = keytype.MarshalPublic(made.object.Public)
	return err
}
