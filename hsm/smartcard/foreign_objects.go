package smartcard

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Foreign objects are the certificates and data that other programs store in a card's files. They are lost when the
// card is initialised, so the driver lists them along with the keys. The hsm.Slot of such an object is its two-byte
// file identifier, which is greater than any key's slot.
//
// The high byte of an identifier, its prefix, is the kind of file. The low byte is an index. An object's label is in a
// second file with the same index, its description. A file with prefixPublic belongs to the key whose slot is the
// index. It holds either an X.509 certificate or the card verifiable (CV) request that the driver stores for a key.
//
// The parameter named listed is the card's own list of its keys and files. The list can be incomplete: some firmware
// lists a description, but not the file that it describes.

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
func (d *Device) listForeignObjects(ctx context.Context, op string, listed inventory) ([]hsm.Object, error) {
	// Start with the listed files, and add those that can only be found through their descriptions. describedFiles
	// returns nothing for a file that is not a description.
	files := maps.Clone(listed.files)
	for descriptionID := range listed.files {
		described, err := d.describedFiles(ctx, op, descriptionID, listed)
		if err != nil {
			return nil, err
		}
		for _, id := range described {
			files[id] = true
		}
	}
	var objects []hsm.Object
	for _, id := range slices.Sorted(maps.Keys(files)) {
		foreign, err := d.isForeignFile(ctx, op, id, listed)
		if err != nil {
			return nil, err
		}
		if !foreign {
			continue
		}
		prefix, index := splitFileID(id)
		kind := foreignFileKinds[prefix]
		description, err := d.readListedFile(ctx, op, fileID(kind.descriptionPrefix, index), listed)
		if err != nil {
			return nil, err
		}
		object := hsm.Object{Slot: hsm.Slot(id), Type: kind.name}
		object.Label = parseObjectLabel(description)
		if prefix == prefixPublic {
			object.KeySlot = index
		}
		objects = append(objects, object)
	}
	return objects, nil
}

// isForeignFile reports whether a file holds a foreign object. It reads the file only if the driver may have written
// it, either as a key's CV request or as the journal, which is a temporary file of Generate.
func (d *Device) isForeignFile(ctx context.Context, op string, id int, listed inventory) (bool, error) {
	prefix, index := splitFileID(id)
	_, known := foreignFileKinds[prefix]
	if !known || (prefix == prefixPublic && listed.hasKey(index)) {
		return false, nil
	}
	if id != fileJournal && prefix != prefixPublic {
		return true, nil
	}
	content, err := d.readFile(ctx, op, id)
	if err != nil && !isNoFile(err) {
		return false, err
	}
	_, isJournal := parseJournal(content)
	// A file with prefixPublic has no key at this point. If it is empty, truncated or in CV format, it is treated as
	// a leftover of a deleted key. Any other content, such as an X.509 certificate, belongs to another program.
	leftByDeletedKey := prefix == prefixPublic && (!startsWithTLV(content) || isCV(content))
	return !isJournal && !leftByDeletedKey, nil
}

// describedFiles returns the existing files to which a description may belong, except for the certificate of a key.
// Some firmware enumerates only the descriptions, so files that are not listed are probed.
func (d *Device) describedFiles(
	ctx context.Context, op string, descriptionID int, listed inventory,
) (found []int, _ error) {
	descriptionPrefix, index := splitFileID(descriptionID)
	for _, prefix := range []int{prefixCACert, prefixPublic, prefixData, prefixSecretData} {
		id := fileID(prefix, index)
		belongsToKey := prefix == prefixPublic && listed.hasKey(index)
		if foreignFileKinds[prefix].descriptionPrefix != descriptionPrefix || belongsToKey {
			continue
		}
		if listed.files[id] {
			found = append(found, id)
			continue
		}
		probe := readCommand(id, 0 /* offset */, 1 /* size */)
		_, word, err := d.sendWithRetry(ctx, op, probe)
		if err != nil {
			return nil, err
		}
		// Without a login, a card may refuse to read private data whether or not it exists. It is then assumed
		// to exist, unless another file has already been found for the description.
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
	ctx context.Context, op string, key hsm.Object, listed inventory, content []byte,
) (_ *hsm.StoredCertificate, err error) {
	id := fileID(prefixPublic, key.Slot)
	if !listed.files[id] && !key.Type.Symmetric() {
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

	// SELECT with P2 = 4 returns the key's control information. That element contains a proprietary one, which in
	// turn contains the counter. The vendor's scripts read the counter from the same place.
	const tagControlInfo, tagProprietary, tagUseCounter = 0x62, 0xA5, 0x90
	const unlimited = "\xFF\xFF\xFF\xFF"
	value, _, err := d.sendWithRetry(ctx, op,
		apdu{instruction: insSelect, p2: 4, data: []byte{prefixKey, byte(slot)}, responseLen: maxShortResponse})
	if err != nil {
		return details, err
	}
	for _, tag := range []uint32{tagControlInfo, tagProprietary, tagUseCounter} {
		fields, _ := cvc.Split(value)
		value, _ = cvc.Find(fields, tag)
	}
	details.Counted = len(value) > 0 && string(value) != unlimited
	return details, nil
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
	label, _ := cvc.Find(fields, tagUTF8String)
	return string(label)
}

// deleteForeignObject deletes a foreign object or the X.509 certificate of a key, and then its description. A
// description that another file shares is retained, because with some firmware it is the only way to find that file.
func (d *Device) deleteForeignObject(ctx context.Context, op string, slot hsm.Slot) error {
	id := int(slot)
	prefix, index := splitFileID(id)
	kind, known := foreignFileKinds[prefix]
	if !known {
		return d.fail(op, hsm.ErrNoKey, "")
	}
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return err
	}
	if prefix == prefixPublic && listed.hasKey(index) {
		content, err := d.readFile(ctx, op, id)
		if err != nil && !isNoFile(err) {
			return err
		}
		if extractX509(content) == nil {
			return d.fail(op, hsm.ErrNoKey, "")
		}
		delete(d.keyCache, index)
	}
	found, err := d.deleteObject(ctx, op, id)
	if err != nil {
		return err
	}
	if !found {
		return d.fail(op, hsm.ErrNoKey, "")
	}
	delete(listed.files, id)

	descriptionID := fileID(kind.descriptionPrefix, index)
	if remaining, err := d.describedFiles(ctx, op, descriptionID, listed); err != nil || len(remaining) > 0 {
		return err
	}
	_, err = d.deleteObject(ctx, op, descriptionID)
	if errors.Is(err, hsm.ErrUnsupported) { // the object is gone, even if its description remains
		return nil
	}
	return err
}
