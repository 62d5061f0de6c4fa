package smartcard

import (
	"context"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Foreign objects are the certificates and data that other programs store in a card's files. They are lost when the
// card is initialised, so the driver lists them along with the keys. The slot of such an object is its file
// identifier, which is greater than any key's slot. The high byte of an identifier, its prefix, is the kind of file.
// The low byte links the file to its description or key.

// foreignFileKinds maps the prefix of a foreign object's file to the object's type and the prefix of its description.
var foreignFileKinds = map[int]struct {
	name              hsm.KeyType
	descriptionPrefix int
}{
	prefixCACert:     {"certificate", prefixCertDescription},
	prefixPublic:     {"certificate", prefixCertDescription},
	prefixData:       {"data", prefixDataDescription},
	prefixSecretData: {"data", prefixDataDescription},
}

// listForeignObjects lists the certificates and data of other programs. It omits the certificate of a key that is in
// the card, which is reported with that key.
func (d *Device) listForeignObjects(ctx context.Context, op string, all inventory) (objects []hsm.Object, err error) {
	files := maps.Clone(all.files)
	for descriptionID := range all.files {
		described, err := d.describedFiles(ctx, op, descriptionID, all)
		if err != nil {
			return nil, err
		}
		for _, id := range described {
			files[id] = true
		}
	}
	for _, id := range slices.Sorted(maps.Keys(files)) {
		kind, known := foreignFileKinds[id>>8]
		if !known || (id>>8 == prefixPublic && all.hasKey(hsm.Slot(id&0xFF))) {
			continue
		}
		if id == fileJournal || id>>8 == prefixPublic {
			content, err := d.readFile(ctx, op, id)
			if err != nil && !isNoFile(err) {
				return nil, err
			}
			_, isJournal := parseJournal(content)
			if isJournal || (id>>8 == prefixPublic && (!startsWithTLV(content) || isCV(content))) {
				continue // this driver's journal, or a leftover of a deleted key
			}
		}
		object := hsm.Object{Slot: hsm.Slot(id), Type: kind.name}
		if id>>8 == prefixPublic {
			object.KeySlot = hsm.Slot(id & 0xFF)
		}
		if descriptionID := kind.descriptionPrefix<<8 | id&0xFF; all.files[descriptionID] {
			content, err := d.readFile(ctx, op, descriptionID)
			if err != nil && !isNoFile(err) {
				return nil, err
			}
			object.Label = parseObjectLabel(content)
		}
		objects = append(objects, object)
	}
	return objects, nil
}

// describedFiles returns the existing files to which a description may belong, except for the certificate of a key.
// Some firmware enumerates only the descriptions, so files that are not listed are probed.
func (d *Device) describedFiles(
	ctx context.Context, op string, descriptionID int, all inventory,
) (found []int, _ error) {
	slot := hsm.Slot(descriptionID & 0xFF)
	for _, prefix := range []int{prefixCACert, prefixPublic, prefixData, prefixSecretData} {
		id := fileID(prefix, slot)
		if foreignFileKinds[prefix].descriptionPrefix != descriptionID>>8 ||
			(prefix == prefixPublic && all.hasKey(slot)) {
			continue
		}
		if all.files[id] {
			found = append(found, id)
			continue
		}
		// Probe with a READ BINARY of one byte at offset 0.
		probe := apdu{instruction: 0xB1, p1: byte(prefix), p2: byte(slot), data: []byte{0x54, 2, 0, 0}, expected: 1}
		_, word, err := d.sendWithRetry(ctx, op, probe)
		if err != nil {
			return nil, err
		}
		// Without a login, a card may refuse to read private data whether or not it exists. It is then assumed
		// to exist, unless the description is already accounted for.
		missing := word == statusNoFile || word == statusNotFound || (word == statusLoginRequired && len(found) > 0)
		if !missing {
			found = append(found, id)
		}
	}
	return found, nil
}

// readKeyCertificate returns the X.509 certificate that is stored with a key, or nil. If the card lists the key's
// certificate file, the caller passes its content. Otherwise the file is read here, because some firmware hides it.
func (d *Device) readKeyCertificate(
	ctx context.Context, op string, key hsm.Object, all inventory, content []byte,
) (_ *hsm.StoredCertificate, err error) {
	id := fileID(prefixPublic, key.Slot)
	if !all.files[id] && !key.Type.Symmetric() {
		if content, err = d.readFile(ctx, op, id); err != nil && !isNoFile(err) {
			return nil, err
		}
	}
	if der := extractX509(content); der != nil {
		return &hsm.StoredCertificate{Slot: hsm.Slot(id), DER: der}, nil
	}
	return nil, nil
}

// extractX509 returns the X.509 certificate with which a file begins, or nil.
func extractX509(content []byte) []byte {
	if first, _, err := cvc.Take(content); err == nil && first.Tag == keyblob.CertificateX509 {
		return first.Whole
	}
	return nil
}

// InspectKey returns a key's X.509 certificate, if any, and reports whether the key has a use counter, which limits
// its number of operations. If the card refuses to select the key, no counter is reported.
func (d *Device) InspectKey(ctx context.Context, slot hsm.Slot) (details hsm.KeyDetails, _ error) {
	const op = "inspect"
	done, err := d.begin(ctx, op)
	if err != nil {
		return details, err
	}
	defer done()
	content, err := d.readFile(ctx, op, fileID(prefixPublic, slot))
	if err != nil && !isNoFile(err) {
		return details, err
	}
	details.Certificate = extractX509(content)

	// SELECT returns the key's control information (tag 62). The vendor's scripts read the counter from tag 90 inside
	// tag A5. A value of all ones means that there is no limit.
	value, _, err := d.sendWithRetry(ctx, op,
		apdu{instruction: 0xA4, p2: 4, data: []byte{prefixKey, byte(slot)}, expected: 256})
	for _, tag := range []uint32{0x62, 0xA5, 0x90} {
		fields, _ := cvc.Split(value)
		value, _ = cvc.Find(fields, tag)
	}
	details.Counted = len(value) > 0 && string(value) != "\xFF\xFF\xFF\xFF"
	return details, err
}

// parseObjectLabel returns the label in a PKCS#15 description of any kind, or "".
func parseObjectLabel(description []byte) string {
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
	label, _ := cvc.Find(fields, 0x0C) // UTF8String
	return string(label)
}

// deleteForeignObject deletes a foreign object or the X.509 certificate of a key. It then deletes the description,
// unless another file shares it: with some firmware, that file could no longer be found.
func (d *Device) deleteForeignObject(ctx context.Context, op string, slot hsm.Slot) error {
	id := int(slot)
	kind, known := foreignFileKinds[id>>8]
	if !known {
		return d.fail(op, hsm.ErrNoKey, "")
	}
	all, err := d.enumerate(ctx, op)
	if err != nil {
		return err
	}
	if key := hsm.Slot(id & 0xFF); id>>8 == prefixPublic && all.hasKey(key) {
		content, err := d.readFile(ctx, op, id)
		if err != nil && !isNoFile(err) {
			return err
		}
		if extractX509(content) == nil {
			return d.fail(op, hsm.ErrNoKey, "")
		}
		delete(d.keyCache, key)
	}
	found, err := d.deleteObject(ctx, op, id)
	if err == nil && !found {
		err = d.fail(op, hsm.ErrNoKey, "")
	}
	if err != nil {
		return err
	}
	delete(all.files, id)
	descriptionID := kind.descriptionPrefix<<8 | id&0xFF
	if remaining, err := d.describedFiles(ctx, op, descriptionID, all); err != nil || len(remaining) > 0 {
		return err
	}
	_, err = d.deleteObject(ctx, op, descriptionID)
	if isCause(err, hsm.ErrUnsupported) { // the object is gone, even if the card keeps its description
		return nil
	}
	return err
}
