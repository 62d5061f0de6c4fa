package smartcard

import (
	"context"
	"crypto"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// List reads every key from the card, with three exchanges or more for each. After the keys it lists
// the certificates and data of other programs.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	const op = "list"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	all, err := d.enumerate(ctx, op)
	if err == nil {
		err = d.replayJournal(ctx, op, all)
	}
	if err != nil {
		return nil, err
	}
	objects := make([]hsm.Object, 0, len(all.keys))
	clear(d.keyCache)
	for _, slot := range all.keys {
		object, err := d.readKey(ctx, op, slot, all)
		if err != nil {
			return nil, err
		}
		d.keyCache[slot] = object
		object.Attributes, object.ID = cloneAttributes(object.Attributes), slices.Clone(object.ID)
		objects = append(objects, object)
	}
	others, err := d.listForeignObjects(ctx, op, all)
	return append(objects, others...), err
}

// Peek lists the same objects as List, without a login, and the keys as their files describe them. It
// computes no missing public keys and completes no files.
func (d *Device) Peek(ctx context.Context) ([]hsm.Object, error) {
	const op = "peek"
	done, err := d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	all, err := d.enumerate(ctx, op)
	if err != nil {
		return nil, err
	}
	objects := make([]hsm.Object, 0, len(all.keys))
	for _, slot := range all.keys {
		object, err := d.peekKey(ctx, op, slot, all)
		if err != nil {
			return nil, err
		}
		objects = append(objects, object)
	}
	others, err := d.listForeignObjects(ctx, op, all)
	return append(objects, others...), err
}

// peekKey reads the files about a key, without checking them.
func (d *Device) peekKey(ctx context.Context, op string, slot hsm.Slot, all inventory) (hsm.Object, error) {
	contents := map[int][]byte{}
	for _, prefix := range []int{prefixDescription, prefixPublic} {
		if id := fileID(prefix, slot); all.files[id] {
			content, err := d.readFile(ctx, op, id)
			if err != nil && !isNoFile(err) {
				return hsm.Object{}, err
			}
			contents[prefix] = content
		}
	}
	described, _ := parseDescription(contents[prefixDescription])
	object := hsm.Object{Slot: slot, Type: keyTypeBySize(described.family, described.bits), Attributes: described.attributes(slot)}
	object.ID, object.Public = described.id, parsePublicKeyFile(contents[prefixPublic])
	object.Type = inferKeyType(object, contents[prefixPublic])
	var err error
	object.Certificate, err = d.readKeyCertificate(ctx, op, object, all, contents[prefixPublic])
	return object, err
}

// inferKeyType returns the type of a key with these files. A description has the size of a curve and
// not its name, so the type of an EC key is unknown without its public half.
func inferKeyType(described hsm.Object, certificate []byte) hsm.KeyType {
	switch {
	case described.Public != nil:
		return publicKeyType(described.Public)
	case described.Type.Family() == hsm.FamilyEC || startsWithTLV(certificate) && !isCV(certificate):
		return ""
	}
	return described.Type
}

// lookupKey returns a key, from the cache or from the card.
func (d *Device) lookupKey(ctx context.Context, op string, slot hsm.Slot) (hsm.Object, error) {
	if object, found := d.keyCache[slot]; found {
		return object, nil
	}
	all, err := d.enumerate(ctx, op)
	if err != nil {
		return hsm.Object{}, err
	}
	if !all.hasKey(slot) {
		return hsm.Object{}, d.fail(op, hsm.ErrNoKey, "")
	}
	object, err := d.readKey(ctx, op, slot, all)
	if err == nil {
		d.keyCache[slot] = object
	}
	return object, err
}

// readKey reads the card's files about a key. If another program made the key, its kind may be
// unknown; its Type is empty then.
func (d *Device) readKey(ctx context.Context, op string, slot hsm.Slot, all inventory) (hsm.Object, error) {
	object := hsm.Object{Slot: slot}
	var described description
	if id := fileID(prefixDescription, slot); all.files[id] {
		content, err := d.readFile(ctx, op, id)
		if err != nil && !isNoFile(err) {
			return hsm.Object{}, err
		}
		described, _ = parseDescription(content)
		object.ID, object.Attributes = described.id, described.attributes(slot)
		object.Type = keyTypeBySize(described.family, described.bits)
	}
	if described.family == hsm.FamilyAES {
		return object, nil
	}
	var content []byte
	if id := fileID(prefixPublic, slot); all.files[id] {
		var err error
		if content, err = d.readFile(ctx, op, id); err != nil && !isNoFile(err) {
			return hsm.Object{}, err
		}
	}
	object.Public = parsePublicKeyFile(content)
	if object.Public == nil && described.family != "" {
		var err error
		if object.Public, err = d.recoverMissingPublicKey(ctx, op, slot, described, content); err != nil {
			return hsm.Object{}, err
		}
	}
	object.Type = inferKeyType(object, content)
	var err error
	object.Certificate, err = d.readKeyCertificate(ctx, op, object, all, content)
	return object, err
}

// recoverMissingPublicKey computes the public half of a key pair if no file has it completely. It completes the
// files after an interrupted Unwrap of this driver, but does not write to the files of other
// programs. It returns nil if the public half cannot be computed, for example because the key
// may not sign.
func (d *Device) recoverMissingPublicKey(ctx context.Context, op string, slot hsm.Slot, described description, content []byte) (public crypto.PublicKey, err error) {
	switch {
	case described.isUnfinished(slot):
		public, err = d.completeKeyPair(ctx, op, slot, described.family, described.attributes(slot))
		if isCause(err, hsm.ErrFull) { // the files stay incomplete
			public, err = d.recoverPublicKey(ctx, op, slot, described.family, nil)
		}
	case startsWithTLV(content) && !isCVCertificate(content): // an unsupported kind of certificate, or a forged one
		return nil, nil
	default:
		public, err = d.recoverPublicKey(ctx, op, slot, described.family, nil)
	}
	if isCause(err, hsm.ErrUnsupported) || isCause(err, hsm.ErrBadInput) {
		return nil, nil
	}
	return public, err
}

// startsWithTLV reports whether a file is neither empty nor truncated.
func startsWithTLV(content []byte) bool {
	_, _, err := cvc.Take(content)
	return err == nil
}

// isCV reports whether a file begins with a readable CV certificate or request.
func isCV(content []byte) bool {
	_, _, err := cvc.Parse(content)
	return err == nil
}

// isCVCertificate reports whether a file begins with a CV certificate. An issuer has signed it, who is
// unknown here, so it proves nothing about the public key.
func isCVCertificate(content []byte) bool {
	_, _, err := cvc.ParseCertificate(content)
	return err == nil
}

// parsePublicKeyFile returns the public key from an X.509 certificate, or from a request that the key
// itself has signed. Certificates of issuers may follow. It returns nil for anything else, and for
// unsupported kinds of key.
func parsePublicKeyFile(content []byte) crypto.PublicKey {
	if request, _, err := cvc.Parse(content); err == nil {
		if request.Check(request.Public) != nil {
			return nil
		}
		return request.Public
	}
	element, _, err := cvc.Take(content)
	if err != nil {
		return nil
	}
	certificate, err := publickey.ParseCertificate(element.Whole)
	if err != nil || publicKeyType(certificate.PublicKey) == "" {
		return nil
	}
	return certificate.PublicKey
}

// Delete empties a slot: the key first, then the files about it.
func (d *Device) Delete(ctx context.Context, slot hsm.Slot) error {
	const op = "delete"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	if slot < 1 || slot > maxSlots {
		return d.deleteForeignObject(ctx, op, slot)
	}
	delete(d.keyCache, slot)
	found, err := d.deleteObject(ctx, op, fileID(prefixKey, slot))
	if err == nil && !found {
		err = d.fail(op, hsm.ErrNoKey, "")
	}
	if err != nil {
		return err
	}
	for _, prefix := range []int{prefixDescription, prefixPublic} {
		if _, err := d.deleteObject(ctx, op, fileID(prefix, slot)); err != nil {
			// The key is gone, even if the card refuses to delete its files.
			var hsmErr *hsm.Error
			if asError(err, &hsmErr) {
				continue
			}
			return err
		}
	}
	return nil
}
