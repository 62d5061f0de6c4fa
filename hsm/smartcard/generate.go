package smartcard

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// The driver stores up to two files with each key. The description has the key's label and its tag, the bytes that
// the caller passes in hsm.Attributes.Tag. The public key file of a key pair has the certificate request with which
// the card responded to the GENERATE command.
//
// Two defects complicate key generation. Some cards overwrite the description, so the driver first copies it to a
// temporary file, the journal (see journal.go). Some card readers silently truncate long responses.

// A key's algorithm list specifies which operations the card permits with it. These are the lists of the keys that
// the driver generates, with the same algorithms as in hsm/keyblob. Each includes 92 (wrap), without which a key can
// never leave its card. The order of the AES list identifies the driver's keys; see keyMatchesJournal.
const (
	algorithmListRSA = "\x20\x21\x33\x40\x43\x92" // raw, decrypt, PKCS#1 and PSS with SHA-256, PSS
	algorithmListEC  = "\x70\x73\x80\x92"         // ECDSA of a hash, with SHA-256, ECDH
	algorithmListAES = "\x92\x10\x11\x18\x99"     // CBC encrypt and decrypt, CMAC, derive
)

// generateParams holds the parts of a GENERATE command that depend on the key type.
type generateParams struct {
	instruction, p2 byte
	data            []byte
}

// checkKeyType returns an error if the driver has no command that generates keys of type t.
func checkKeyType(t hsm.KeyType) error {
	_, err := generateParamsFor(t, "" /* holder */)
	return err
}

// generateParamsFor returns the parameters that generate a key of type t. For a key pair, the card responds with a
// certificate request (see package cvc), in which it includes holder as the name of the certificate holder.
func generateParamsFor(t hsm.KeyType, holder string) (generateParams, error) {
	pair := func(public []byte, list string) generateParams {
		// The tags are 5F29 (profile), 42 (authority), 7F49 (key parameters), 5F20 (holder) and 91 (algorithm list).
		data := cvc.Append([]byte{0x5F, 0x29, 1, 0}, 0x42, []byte("UTCA00001"))
		data = cvc.Append(data, 0x7F49, public)
		data = cvc.Append(data, 0x5F20, []byte(holder))
		return generateParams{instruction: insGenerateKeyPair, data: cvc.Append(data, 0x91, []byte(list))}
	}
	switch t.Family() {
	case hsm.FamilyRSA:
		return pair(cvc.RequestRSA(t.Bits()), algorithmListRSA), nil
	case hsm.FamilyEC:
		return pair(cvc.RequestCurve(keytype.ByName(t).Curve), algorithmListEC), nil
	case hsm.FamilyAES:
		p2ByBits := map[int]byte{128: 0xB0, 192: 0xB1, 256: 0xB2}
		return generateParams{
			instruction: insGenerateAES, p2: p2ByBits[t.Bits()], data: cvc.Append(nil, 0x91, []byte(algorithmListAES)),
		}, nil
	}
	return generateParams{}, fmt.Errorf("a SmartCard-HSM cannot generate %s keys", t)
}

// prepareSlot checks that a key can be created in slot, and deletes the files that a previous key may have left there.
// If an interrupted Generate has left a journal, prepareSlot first restores the description in that journal.
//
// The result is the card's inventory, its list of keys and files. It still includes the previous key's deleted files.
func (d *Device) prepareSlot(
	ctx context.Context, op string, slot hsm.Slot, attributes hsm.Attributes,
) (inventory, error) {
	switch {
	case slot < 1 || slot > maxSlots:
		return inventory{}, d.fail(op, hsm.ErrBadSlot, "")
	case len(attributes.Label) > hsm.MaxLabel || len(attributes.Tag) > hsm.MaxTag:
		return inventory{}, d.fail(op, hsm.ErrBadInput, "the key's label or tag is too long")
	}
	if !d.dkekComplete {
		if err := d.checkDKEKComplete(ctx, op); err != nil {
			return inventory{}, err
		}
	}
	listed, err := d.enumerate(ctx, op)
	if err != nil {
		return inventory{}, err
	}
	if err := d.replayJournal(ctx, op, listed); err != nil {
		return inventory{}, err
	}
	switch {
	case listed.hasKey(slot):
		return inventory{}, d.fail(op, hsm.ErrSlotUsed, "")
	case len(listed.keys) >= maxSlots:
		return inventory{}, d.fail(op, hsm.ErrFull, "")
	}
	if err := d.checkUnlistedSlot(ctx, op, slot, listed); err != nil {
		return inventory{}, err
	}
	for _, prefix := range []int{prefixDescription, prefixPublic} {
		if id := fileID(prefix, slot); listed.files[id] {
			if _, err := d.deleteObject(ctx, op, id); err != nil {
				return inventory{}, err
			}
		}
	}
	return listed, nil
}

// checkUnlistedSlot returns an error if slot only appears to be empty because the reader truncated the inventory.
// If the slot has a description that is not listed, it may have an unlisted key too, which some cards would overwrite.
func (d *Device) checkUnlistedSlot(ctx context.Context, op string, slot hsm.Slot, listed inventory) error {
	id := fileID(prefixDescription, slot)
	if !listed.mayBeTruncated || listed.files[id] {
		return nil
	}
	_, err := d.readFile(ctx, op, id)
	switch {
	case isNoFile(err):
		return nil
	case err != nil:
		return err
	}
	return d.fail(op, hsm.ErrTooLarge, "the reader truncated the card's list of objects: use another reader")
}

// checkDKEKComplete returns an error unless the card has a complete DKEK, without which it cannot back up keys.
// It caches a success in d.dkekComplete.
func (d *Device) checkDKEKComplete(ctx context.Context, op string) error {
	_, state, err := d.readDKEKStatus(ctx, op)
	switch {
	case err != nil:
		return err
	case state == hsm.SharesMissing:
		return d.fail(op, hsm.ErrSharesMissing, "")
	case state == hsm.NoBackup:
		return d.fail(op, hsm.ErrNoBackup, "")
	}
	d.dkekComplete = true
	return nil
}

// Generate generates a key in an empty slot. It writes the key's description first, because after an interruption a
// key without its tag would appear to belong to another program.
func (d *Device) Generate(
	ctx context.Context, slot hsm.Slot, t hsm.KeyType, attributes hsm.Attributes,
) (hsm.Object, error) {
	const op = "generate"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return hsm.Object{}, err
	}
	defer done()
	entry := journal{slot: slot, description: newDescription(slot, t.Family(), t.Bits(), attributes).encode(slot)}
	if !t.Symmetric() {
		entry.holder = newHolder()
	}
	if err := d.checkCanGenerate(op, t); err != nil {
		return hsm.Object{}, err
	}
	params, err := generateParamsFor(t, entry.holder)
	if err != nil {
		return hsm.Object{}, d.fail(op, hsm.ErrUnsupported, err.Error())
	}
	listed, err := d.prepareSlot(ctx, op, slot, attributes)
	if err != nil {
		return hsm.Object{}, err
	}
	if err := d.writeDescriptionAndJournal(ctx, op, params.instruction, entry, listed); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, false /* keyCreated */, err)
	}
	response, err := d.execute(ctx, op, apdu{
		instruction: params.instruction, p1: byte(slot), p2: params.p2,
		data: params.data, responseLen: generateResponseLength(t), createsKey: true,
	})
	if err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, false /* keyCreated */, err)
	}

	// The key now exists. Complete its files.
	if err := d.ensureDescription(ctx, op, params.instruction, slot, entry.description); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, true /* keyCreated */, err)
	}
	object := hsm.Object{Slot: slot, Type: t, Attributes: cloneAttributes(attributes)}
	var statement []byte // the full response, with which the card attests that it generated the key pair
	if !t.Symmetric() {
		if statement, err = d.completeResponse(ctx, op, slot, response); err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, true /* keyCreated */, err)
		}
		if object.Public, err = d.storePublicKey(ctx, op, slot, t, attributes, response); err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, true /* keyCreated */, err)
		}
	}
	d.keyCache[slot] = object
	if startsWithTLV(statement) { // the statement is not truncated, so return it even if the driver cannot parse it
		object.Attestation = &hsm.Attestation{
			Format: hsm.AttestationCVC, Statement: bytes.Clone(statement), Chain: bytes.Clone(d.certificate),
		}
	}
	return object, nil
}

// storePublicKey writes the public key file of a new key pair, given the response to GENERATE, and returns the
// verified public key.
func (d *Device) storePublicKey(
	ctx context.Context, op string, slot hsm.Slot, t hsm.KeyType, attributes hsm.Attributes, response []byte,
) (crypto.PublicKey, error) {
	public, err := verifyKeyRequest(response, t)
	if err != nil {
		// The reader may have truncated the response, so compute the public key from signatures and store that.
		return d.completeKeyPairOfType(ctx, op, slot, t, attributes)
	}
	return public, d.storeKeyRequest(ctx, op, slot, response)
}

// completeResponse returns the full response to GENERATE if the reader truncated it and the card stored a copy in the
// key's file. Otherwise it returns response unchanged.
func (d *Device) completeResponse(ctx context.Context, op string, slot hsm.Slot, response []byte) ([]byte, error) {
	if startsWithTLV(response) { // the tag-length-value element is complete, so nothing was cut off
		return response, nil
	}
	stored, err := d.readFile(ctx, op, fileID(prefixPublic, slot))
	if isNoFile(err) || (err == nil && !bytes.HasPrefix(stored, response)) {
		return response, nil
	}
	return stored, err
}

// generateResponseLength returns the expected length of the response to GENERATE, which is empty for an AES key.
func generateResponseLength(t hsm.KeyType) int {
	if t.Symmetric() {
		return 0
	}
	return anyLength
}

// cloneAttributes returns a copy of a for use in an hsm.Object. It omits Type and Expected, which are only inputs.
func cloneAttributes(a hsm.Attributes) hsm.Attributes {
	a.Tag, a.Type, a.Expected = append([]byte(nil), a.Tag...), "", nil
	return a
}

// verifyKeyRequest returns the public key in the certificate request with which the card responded to GENERATE.
// The key must be of type t, and must have signed the request.
func verifyKeyRequest(response []byte, t hsm.KeyType) (crypto.PublicKey, error) {
	request, err := cvc.ParseRequest(response)
	if err != nil {
		return nil, err
	}
	if publicKeyType(request.Public) != t {
		return nil, fmt.Errorf("requested a %s key, but the card generated a %s key: "+
			"the card may be faulty", t, publicKeyType(request.Public))
	}
	return request.Public, request.Check(request.Public)
}

// publicKeyType returns the key type of public, or "" if it is unknown or Ed25519, which no card supports.
func publicKeyType(public crypto.PublicKey) hsm.KeyType {
	if t := keytype.FromPublicKey(public); t.Family != keytype.Ed25519 {
		return hsm.KeyType(t.Name)
	}
	return ""
}

// storeKeyRequest writes a certificate request to the key's public key file, unless the card has already done so.
func (d *Device) storeKeyRequest(ctx context.Context, op string, slot hsm.Slot, request []byte) error {
	id := fileID(prefixPublic, slot)
	stored, err := d.readFile(ctx, op, id)
	if err != nil && !isNoFile(err) {
		return err
	}
	if bytes.Equal(stored, request) {
		return nil
	}
	if !isNoFile(err) { // the file exists, with different content
		if _, err := d.deleteObject(ctx, op, id); err != nil {
			return err
		}
	}
	return d.writeFile(ctx, op, id, request)
}

// rollBack deletes what a failed Generate or Unwrap has left in slot, including the key if keyCreated is set, and
// normally returns cause. It deletes nothing unless cause is an *hsm.Error, since the outcome is otherwise unknown.
//
// If no key was created, a failure to delete files is ignored, because the next key in the slot replaces them.
// Otherwise the key may remain, so such a failure is reported as an unknown outcome.
func (d *Device) rollBack(ctx context.Context, op string, slot hsm.Slot, keyCreated bool, cause error) error {
	var hsmErr *hsm.Error
	if !errors.As(cause, &hsmErr) {
		return cause
	}
	ids := []int{fileID(prefixDescription, slot), fileID(prefixPublic, slot)}
	if keyCreated {
		ids = append([]int{fileID(prefixKey, slot)}, ids...)
	}
	if d.mayHaveJournal {
		ids = append(ids, fileJournal)
	}
	for _, id := range ids {
		_, err := d.deleteObject(ctx, op, id)
		switch {
		case err == nil:
			continue
		case !keyCreated:
			return cause
		case isContextError(err):
			return err
		}
		return d.partialFailure(op, fmt.Sprintf("%v; and undoing it failed: %v", cause, err), cause, err)
	}
	return cause
}
