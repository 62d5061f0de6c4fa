package smartcard

import (
	"context"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Other programs keep certificates and data in files of a card. They are lost when the card is
// initialised, so they are listed like keys. Their slot is the identifier of the file, which is
// greater than that of any key.

// otherFiles has, for the first byte of such a file's identifier, what the file is and the first byte
// of the file that describes it.
var otherFiles = map[int]struct {
	name  hsm.KeyType
	about int
}{
	prefixIssuer:     {"certificate", prefixAboutIssuer},
	prefixPublic:     {"certificate", prefixAboutIssuer},
	prefixData:       {"data", prefixAboutData},
	prefixSecretData: {"data", prefixAboutData},
}

// others lists the certificates and data of other programs. A certificate that belongs to a key in the
// card is part of that key.
func (d *Device) others(ctx context.Context, op string, all inventory) (objects []hsm.Object, err error) {
	for _, id := range slices.Sorted(maps.Keys(all.files)) {
		kind, known := otherFiles[id>>8]
		if !known || id>>8 == prefixPublic && all.has(hsm.Slot(id&0xFF)) {
			continue
		}
		if id == fileJournal || id>>8 == prefixPublic {
			content, err := d.readFile(ctx, op, id)
			if err != nil && !isNoFile(err) {
				return nil, err
			}
			if _, ours := parseJournal(content); ours || id>>8 == prefixPublic && (!isWhole(content) || isCV(content)) {
				continue // left by a key that was deleted
			}
		}
		object := hsm.Object{Slot: hsm.Slot(id), Type: kind.name}
		if about := kind.about<<8 | id&0xFF; all.files[about] {
			content, err := d.readFile(ctx, op, about)
			if err != nil && !isNoFile(err) {
				return nil, err
			}
			object.Label = labelIn(content)
		}
		objects = append(objects, object)
	}
	return objects, nil
}

// InspectKey reads a key's certificate, and its control information. That has a use counter as the data object 90
// in A5, where the vendor's scripts read it. A card that refuses to select the key shows no counter.
func (d *Device) InspectKey(ctx context.Context, slot hsm.Slot) (details hsm.KeyDetails, _ error) {
	const op = "inspect"
	done, err := d.begin(ctx, op)
	if err != nil {
		return details, err
	}
	defer done()
	content, err := d.readFile(ctx, op, fileOf(prefixPublic, slot))
	if err != nil && !isNoFile(err) {
		return details, err
	}
	if first, _, err := cvc.Take(content); err == nil && first.Tag == keyblob.CertificateX509 {
		details.Certificate = first.Whole
	}
	value, _, err := d.ask(ctx, op, apdu{instruction: 0xA4, p2: 4, data: []byte{prefixKey, byte(slot)}, expected: 256})
	for _, tag := range []uint32{0x62, 0xA5, 0x90} {
		fields, _ := cvc.Split(value)
		value, _ = cvc.Find(fields, tag)
	}
	details.Counted = len(value) > 0 && string(value) != "\xFF\xFF\xFF\xFF"
	return details, err
}

// labelIn returns the label in a PKCS#15 description of any kind, or "".
func labelIn(description []byte) string {
	outer, _, err := cvc.Take(description)
	if err != nil {
		return ""
	}
	common, _, err := cvc.Take(outer.Value)
	if err != nil {
		return ""
	}
	fields, err := cvc.Split(common.Value)
	if err != nil {
		return ""
	}
	label, _ := cvc.Find(fields, 0x0C)
	return string(label)
}

// removeOther deletes a file that others lists, and then its description.
func (d *Device) removeOther(ctx context.Context, op string, slot hsm.Slot) error {
	id := int(slot)
	kind, known := otherFiles[id>>8]
	if !known || id>>8 == prefixPublic && d.holdsKey(ctx, op, hsm.Slot(id&0xFF)) {
		return d.fail(op, hsm.ErrNoKey, "")
	}
	found, err := d.remove(ctx, op, id)
	if err == nil && !found {
		err = d.fail(op, hsm.ErrNoKey, "")
	}
	if err != nil {
		return err
	}
	_, err = d.remove(ctx, op, kind.about<<8|id&0xFF)
	if isCause(err, hsm.ErrUnsupported) { // the object is gone, even if the card keeps its description
		return nil
	}
	return err
}

// holdsKey reports whether a slot may hold a key.
func (d *Device) holdsKey(ctx context.Context, op string, slot hsm.Slot) bool {
	all, err := d.enumerate(ctx, op)
	return err != nil || all.has(slot)
}
