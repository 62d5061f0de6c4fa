package smartcard

import (
	"context"
	"crypto"
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/publickey"
)

// A card stores up to two files with each key: a PKCS #15 description, which has the label and size, and a certificate
// file, which has the public key. The latter holds an X.509 certificate, or a card verifiable (CV) certificate or
// certificate request (see package cvc).
//
// The driver reads a public key only from that file. If the file is missing, for example because Unwrap was
// interrupted, the driver computes the public key from signatures of the private key (see recover.go).
//
// In this file, listed is the card's inventory of keys and files, and op names the operation for errors.

// List returns the card's keys, followed by the certificates and data objects of other programs. It reads each key's
// files from the card, which takes several commands per key. It also computes missing public keys, and repairs the
// files that an interrupted Generate or Unwrap left incomplete.
func (d *Device) List(ctx context.Context) ([]hsm.Object, error) {
	const op = "list"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return nil, err
	}
	// An interrupted Generate may have left a key's description in the journal, a temporary file on the card.
	if err := d.replayJournal(ctx, op, listed); err != nil {
		return nil, err
	}
	objects := make([]hsm.Object, 0, len(listed.keys))
	clear(d.keyCache)
	for _, slot := range listed.keys {
		object, err := d.readKey(ctx, op, slot, listed)
		if err != nil {
			return nil, err
		}
		d.keyCache[slot] = object
		// The caller must not be able to modify the cached tag and identifier.
		object.Attributes, object.ID = cloneAttributes(object.Attributes), slices.Clone(object.ID)
		objects = append(objects, object)
	}
	others, err := d.listForeignObjects(ctx, op, listed)
	return append(objects, others...), err
}

// Peek lists the same objects as [Device.List], but does not require a login. It reports keys as their files describe
// them, without computing missing public keys or repairing files.
func (d *Device) Peek(ctx context.Context) ([]hsm.Object, error) {
	const op = "peek"
	done, err := d.begin(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return nil, err
	}
	objects := make([]hsm.Object, 0, len(listed.keys))
	for _, slot := range listed.keys {
		object, err := d.peekKey(ctx, op, slot, listed)
		if err != nil {
			return nil, err
		}
		objects = append(objects, object)
	}
	others, err := d.listForeignObjects(ctx, op, listed)
	return append(objects, others...), err
}

// peekKey describes a key from its files alone, without checking that they match the private key.
func (d *Device) peekKey(ctx context.Context, op string, slot hsm.Slot, listed inventory) (hsm.Object, error) {
	descriptionFile, err := d.readListedFile(ctx, op, fileID(prefixDescription, slot), listed)
	if err != nil {
		return hsm.Object{}, err
	}
	certificateFile, err := d.readListedFile(ctx, op, fileID(prefixPublic, slot), listed)
	if err != nil {
		return hsm.Object{}, err
	}
	described, _ := parseDescription(descriptionFile) // empty if the file is missing or malformed
	object := hsm.Object{
		Slot: slot, Type: keyTypeBySize(described.Family, described.Bits), Attributes: described.attributes(slot),
	}
	object.ID, object.Public = described.ID, parsePublicKeyFile(certificateFile)
	object.Type = inferKeyType(object, certificateFile)
	object.Certificate, err = d.readKeyCertificate(ctx, op, object, listed, certificateFile)
	return object, err
}

// inferKeyType returns a key's type, given what was parsed from its files and the content of its certificate file.
// It returns "" if the type is unknown.
func inferKeyType(described hsm.Object, certificate []byte) hsm.KeyType {
	switch {
	case described.Public != nil:
		return publicKeyType(described.Public)
	case described.Type.Family() == hsm.FamilyEC:
		return "" // the description has the curve's size, but not its name
	case startsWithTLV(certificate) && !isCV(certificate):
		return "" // the certificate is complete, but its format or key type is unsupported
	}
	return described.Type
}

// lookupKey returns a key, from the cache or from the card.
func (d *Device) lookupKey(ctx context.Context, op string, slot hsm.Slot) (hsm.Object, error) {
	if object, found := d.keyCache[slot]; found {
		return object, nil
	}
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return hsm.Object{}, err
	}
	if !listed.hasKey(slot) {
		return hsm.Object{}, d.fail(op, hsm.ErrNoKey, "")
	}
	object, err := d.readKey(ctx, op, slot, listed)
	if err == nil {
		d.keyCache[slot] = object
	}
	return object, err
}

// readKey describes a key from its files, and tries to compute the public key if it is missing. Type is empty if it
// cannot be determined, which can happen for a key that another program created.
func (d *Device) readKey(ctx context.Context, op string, slot hsm.Slot, listed inventory) (hsm.Object, error) {
	object := hsm.Object{Slot: slot}
	var described description
	if id := fileID(prefixDescription, slot); listed.files[id] {
		content, err := d.readFile(ctx, op, id)
		if err != nil && !isNoFile(err) {
			return hsm.Object{}, err
		}
		described, _ = parseDescription(content)
		object.ID, object.Attributes = described.ID, described.attributes(slot)
		object.Type = keyTypeBySize(described.Family, described.Bits)
	}
	if described.Family == hsm.FamilyAES {
		return object, nil
	}
	certificateFile, err := d.readListedFile(ctx, op, fileID(prefixPublic, slot), listed)
	if err != nil {
		return hsm.Object{}, err
	}
	object.Public = parsePublicKeyFile(certificateFile)
	if object.Public == nil && described.Family != "" {
		if object.Public, err = d.recoverMissingPublicKey(ctx, op, slot, described, certificateFile); err != nil {
			return hsm.Object{}, err
		}
	}
	object.Type = inferKeyType(object, certificateFile)
	object.Certificate, err = d.readKeyCertificate(ctx, op, object, listed, certificateFile)
	return object, err
}

// recoverMissingPublicKey computes a public key that could not be taken from content, the key's certificate file.
// It completes the files after an interrupted Unwrap of this driver, but does not write to the files of other
// programs. It returns nil, nil if the public key cannot be computed, for example because the key is not allowed
// to sign.
func (d *Device) recoverMissingPublicKey(
	ctx context.Context, op string, slot hsm.Slot, described description, content []byte,
) (public crypto.PublicKey, err error) {
	switch {
	case described.isUnfinished(slot): // Unwrap was interrupted
		public, err = d.completeKeyPair(ctx, op, slot, described.Family, described.attributes(slot))
		if errors.Is(err, hsm.ErrFull) { // the files cannot be written, so only compute the key
			public, err = d.recoverPublicKey(ctx, op, slot, described.Family, nil /* expected */)
		}
	case startsWithTLV(content) && !isCVCertificate(content): // an unsupported or forged certificate
		return nil, nil
	default: // the file is missing or truncated, or holds a CV certificate that cannot be verified
		public, err = d.recoverPublicKey(ctx, op, slot, described.Family, nil /* expected */)
	}
	if errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, hsm.ErrBadInput) {
		return nil, nil
	}
	return public, err
}

// startsWithTLV reports whether a file starts with a complete tag-length-value element, and so is neither empty nor
// truncated.
func startsWithTLV(content []byte) bool {
	_, _, err := cvc.Take(content)
	return err == nil
}

// isCV reports whether a file begins with a readable CV certificate or request.
func isCV(content []byte) bool {
	_, _, err := cvc.Parse(content)
	return err == nil
}

// isCVCertificate is like isCV, but is false for a request that has a card's outer signature. A CV certificate proves
// nothing about the public key, because the driver does not know the issuer and cannot verify the signature.
func isCVCertificate(content []byte) bool {
	_, _, err := cvc.ParseCertificate(content)
	return err == nil
}

// parsePublicKeyFile returns the public key from an X.509 certificate or a self-signed CV request, which may be
// followed by the issuers' certificates. It returns nil for other content and for unsupported key types.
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

// Delete deletes the key in slot, and then the key's files. It also accepts the slot of a certificate or data object,
// as reported by [Device.List].
func (d *Device) Delete(ctx context.Context, slot hsm.Slot) error {
	const op = "delete"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return err
	}
	defer done()
	if slot < 1 || slot > maxSlots { // not a key: the slot of any other object is its file identifier
		return d.deleteForeignObject(ctx, op, slot)
	}
	delete(d.keyCache, slot)
	found, err := d.deleteObject(ctx, op, fileID(prefixKey, slot))
	if err != nil {
		return err
	}
	if !found {
		return d.fail(op, hsm.ErrNoKey, "")
	}
	for _, prefix := range []int{prefixDescription, prefixPublic} {
		_, err := d.deleteObject(ctx, op, fileID(prefix, slot))
		// The key is gone, so it is not an error if the card refuses to delete its files.
		var refusal *hsm.Error
		if err != nil && !errors.As(err, &refusal) {
			return err
		}
	}
	return nil
}
