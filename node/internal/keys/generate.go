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

// madeKey is an object in the device whose backup is proven. It becomes a key when it is
// committed.
type madeKey struct {
	slot     hsm.Slot
	tag      device.ObjectTag
	object   hsm.Object
	material fsm.Material
}

// generate makes a key in one slot, or unwraps a given one, and proves its backup in another
// slot. After an error, it leaves nothing new in the device.
func (k *Keys) generate(ctx context.Context, m *making) (*madeKey, error) {
	d := k.device
	if err := k.deviceFor(ctx, m); err != nil {
		return nil, err
	}
	slot, spare, resumed, err := k.twoSlots(ctx, m)
	if err != nil {
		return nil, err
	}
	made := &madeKey{slot: slot}
	if resumed != nil {
		made.tag, made.object = resumed.Tag, resumed.Object
	} else {
		made.tag = d.Tag(k.node.View(), m.request)
		attributes := hsm.Attributes{Label: device.Label(m.key.Name, m.n), Tag: made.tag.Bytes(), Type: m.key.Type}
		if m.from != nil {
			attributes.Expected = m.from.file.Public
			made.object, err = d.Unwrap(ctx, slot, m.from.file.Blob, attributes)
		} else {
			made.object, err = d.Generate(ctx, slot, m.key.Type, attributes)
		}
		if err != nil {
			d.Slots().PutBack(spare)
			if m.from != nil {
				return nil, m.from.refused(err)
			}
			return nil, fmt.Errorf("generate: %w", err)
		}
		if err = m.from.fits(made.object, m.key.Type); err == nil {
			err = k.unknownKey(ctx, m, slot)
		}
		if err != nil {
			d.Slots().PutBack(spare)
			d.Slots().Discard(ctx, slot)
			return nil, err
		}
	}
	err = k.backUp(ctx, m, made, spare)
	if statement := made.object.Attestation; err == nil && statement != nil {
		if err = d.Attestations().Save(made.material.Public, *statement); err != nil {
			err = replog.NotAppended(err)
		}
	}
	if err != nil {
		if resumed != nil {
			d.Slots().Orphan(slot, made.tag, made.object)
		} else {
			d.Slots().Discard(ctx, slot)
		}
		return nil, err
	}
	return made, nil
}

// deviceFor checks that the device can make this key, that the cluster knows the device, and that
// enough devices could hold the key.
func (k *Keys) deviceFor(ctx context.Context, m *making) error {
	d, view := k.device, k.node.View()
	if err := d.UsableIn(view); err != nil {
		if _, lookErr := d.Look(ctx); lookErr != nil || d.Usable() != nil {
			return cmp.Or(d.BeingFilled(view), err)
		}
	}
	if d.IsFormerIn(view) && !m.from.isFormer() {
		return fmt.Errorf("%w, and device %s makes no keys until it has the new one", device.ErrRekey, d.Serial())
	}
	if err := d.Capable(m.key.Type, m.from != nil); err != nil {
		return err
	}
	if m.from != nil {
		if err := d.Reads(m.key.Type, m.from.file.Kind); err != nil {
			return err
		}
	}
	if !d.Reported() {
		if err := d.Report(ctx); err != nil {
			return fmt.Errorf("report the device: %w", err)
		}
		if !d.Reported() {
			return device.ErrNotReported
		}
	}
	if err := k.chooseKind(k.node.View(), m); err != nil {
		return err
	}
	return d.Slots().Open(ctx)
}

// twoSlots takes a slot for the key and one for its proof. If they are not free, one creation at
// a time waits for both: otherwise many creations could hold one slot each and wait for ever. A
// retry continues with the object that its first try left.
func (k *Keys) twoSlots(ctx context.Context, m *making) (slot, spare hsm.Slot, resumed *device.SlotContent, err error) {
	slots := k.device.Slots()
	if slot, spare, ok := slots.TakeTwo(m.request); ok {
		return slot, spare, nil, nil
	}
	if err := k.pairs.Take(ctx); err != nil {
		return 0, 0, nil, err
	}
	defer k.pairs.Give()
	if m.resumes {
		slot, resumed = slots.ClaimOrphan(m.request)
	}
	if resumed == nil {
		if slot, err = slots.Take(ctx, true, 0); err != nil {
			return 0, 0, nil, device.FullError(k.device, err)
		}
	}
	if spare, err = slots.Take(ctx, true, 1); err != nil {
		if resumed != nil {
			slots.Orphan(slot, resumed.Tag, resumed.Object)
		} else {
			slots.PutBack(slot)
		}
		return 0, 0, nil, device.FullError(k.device, err)
	}
	return slot, spare, resumed, nil
}

// backUp wraps the key and proves what it wrapped. Most devices must unwrap it into the spare slot for
// that, and use the copy. Then backUp deletes the copy.
func (k *Keys) backUp(ctx context.Context, m *making, made *madeKey, spare hsm.Slot) error {
	d := k.device
	blob, err := d.Wrap(ctx, made.slot, m.kind)
	if err == nil && len(blob) > fsm.MaxBlobBytes {
		err = fmt.Errorf("the wrapped key has %d bytes: %d at most", len(blob), fsm.MaxBlobBytes)
	}
	if err == nil {
		err = k.describe(ctx, m, made, blob)
	}
	if err != nil {
		d.Slots().PutBack(spare)
		return fmt.Errorf("wrap: %w", err)
	}
	if known, err := d.ProveBlob(ctx, blob, m.key.Type, made.object.Public); known {
		d.Slots().PutBack(spare)
		return err
	}
	attributes := hsm.Attributes{Label: device.Label(m.key.Name, m.n), Tag: made.tag.Bytes(), Type: m.key.Type}
	attributes.Expected = made.object.Public
	_, err = d.Unwrap(ctx, spare, blob, attributes)
	if err != nil {
		return fmt.Errorf("unwrap again: %w", err)
	}
	defer d.Slots().Discard(ctx, spare)
	public, err := device.ParsePublic(made.material.Public)
	if err != nil {
		return err
	}
	version := &fsm.Version{N: m.n, Request: m.request, Material: made.material}
	return d.Prove(ctx, spare, &m.key, version, public)
}

// describe fills in what the cluster keeps of the key.
func (k *Keys) describe(ctx context.Context, m *making, made *madeKey, blob []byte) (err error) {
	d := k.device
	health := d.Health()
	made.material = fsm.Material{
		Blob: blob, BlobKind: m.kind, KCV: keyblob.KCVOf(blob),
		Maker: k.node.ID(), Serial: health.Info.Serial, Incarnation: made.tag.Incarnation,
	}
	if m.key.Type.Symmetric() {
		made.material.Check, err = d.CheckValue(ctx, made.slot, m.key.Type, fsm.KeyCheckMessage(m.request))
		return err
	}
	if made.object.Public == nil {
		return errors.New("the device gave no public key")
	}
	made.material.Public, err = keytype.MarshalPublic(made.object.Public)
	return err
}
