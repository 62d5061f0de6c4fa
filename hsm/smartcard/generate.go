package smartcard

import (
	"bytes"
	"context"
	"crypto"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Algorithm lists of the keys that are made here, with the algorithms of hsm/keyblob. Each list has
// 92: without it, a key can never leave its card.
const (
	algorithmListRSA = "\x20\x21\x33\x40\x43\x92" // raw, decrypt, PKCS#1 and PSS with SHA-256, PSS
	algorithmListEC  = "\x70\x73\x80\x92"         // ECDSA of a hash, with SHA-256, ECDH
	algorithmListAES = "\x92\x10\x11\x18\x99"     // CBC both ways, CMAC, derive; the order marks keys that are made here
)

// generateParams are the parts of the command that makes a key of some type.
type generateParams struct {
	instruction, p2 byte
	data            []byte
}

// generateParamsFor returns the parameters for a type of key. holder is for the request with which the
// card answers about a key pair.
func generateParamsFor(t hsm.KeyType, holder string) (generateParams, error) {
	pair := func(public []byte, list string) generateParams {
		data := cvc.Append([]byte{0x5F, 0x29, 1, 0}, 0x42, []byte("UTCA00001"))
		data = cvc.Append(data, 0x7F49, public)
		data = cvc.Append(data, 0x5F20, []byte(holder))
		return generateParams{instruction: 0x46, data: cvc.Append(data, 0x91, []byte(list))}
	}
	switch t.Family() {
	case hsm.FamilyRSA:
		return pair(cvc.RequestRSA(t.Bits()), algorithmListRSA), nil
	case hsm.FamilyEC:
		return pair(cvc.RequestCurve(keytype.ByName(t).Curve), algorithmListEC), nil
	case hsm.FamilyAES:
		sizes := map[int]byte{128: 0xB0, 192: 0xB1, 256: 0xB2}
		return generateParams{instruction: 0x48, p2: sizes[t.Bits()], data: cvc.Append(nil, 0x91, []byte(algorithmListAES))}, nil
	}
	return generateParams{}, fmt.Errorf("a SmartCard-HSM makes no %s keys", t)
}

// prepareSlot checks that a slot can take a new key, and deletes the files that an earlier key may
// have left there.
func (d *Device) prepareSlot(ctx context.Context, op string, slot hsm.Slot, attributes hsm.Attributes) (inventory, error) {
	switch {
	case slot < 1 || slot > maxSlots:
		return inventory{}, d.fail(op, hsm.ErrBadSlot, "")
	case len(attributes.Label) > hsm.MaxLabel || len(attributes.Tag) > hsm.MaxTag:
		return inventory{}, d.fail(op, hsm.ErrBadInput, "label or tag too long")
	}
	if !d.dkekComplete {
		if err := d.checkDKEKComplete(ctx, op); err != nil {
			return inventory{}, err
		}
	}
	all, err := d.enumerate(ctx, op)
	if err == nil {
		err = d.replayJournal(ctx, op, all)
	}
	switch {
	case err != nil:
		return inventory{}, err
	case all.hasKey(slot):
		return inventory{}, d.fail(op, hsm.ErrSlotUsed, "")
	case len(all.keys) >= maxSlots:
		return inventory{}, d.fail(op, hsm.ErrFull, "")
	}
	if err := d.checkUnlistedSlot(ctx, op, slot, all); err != nil {
		return inventory{}, err
	}
	for _, prefix := range []int{prefixDescription, prefixPublic} {
		if id := fileID(prefix, slot); all.files[id] {
			if _, err := d.deleteObject(ctx, op, id); err != nil {
				return inventory{}, err
			}
		}
	}
	return all, nil
}

// checkUnlistedSlot checks a long list of objects, which a reader may have cut: some cards overwrite the key in
// a used slot. A slot that has a description and is not in the list may have a key too.
func (d *Device) checkUnlistedSlot(ctx context.Context, op string, slot hsm.Slot, all inventory) error {
	id := fileID(prefixDescription, slot)
	if !all.mayBeTruncated || all.files[id] {
		return nil
	}
	switch _, err := d.readFile(ctx, op, id); {
	case isNoFile(err):
		return nil
	case err != nil:
		return err
	}
	return d.fail(op, hsm.ErrTooLarge, "the reader has cut the card's list of objects: use another reader")
}

// checkDKEKComplete checks that the card can back up keys, and remembers it if so.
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

// Generate makes a key in an empty slot. It writes the description first: after an
// interruption, a key without its tag would look like one of another program.
func (d *Device) Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, attributes hsm.Attributes) (hsm.Object, error) {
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
	p, err := generateParamsFor(t, entry.holder)
	if err != nil {
		return hsm.Object{}, d.fail(op, hsm.ErrUnsupported, err.Error())
	}
	all, err := d.prepareSlot(ctx, op, slot, attributes)
	if err != nil {
		return hsm.Object{}, err
	}
	if err := d.writeDescriptionAndJournal(ctx, op, p.instruction, entry, all); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, false, err)
	}
	response, err := d.do(ctx, op, apdu{instruction: p.instruction, p1: byte(slot), p2: p.p2, data: p.data, expected: generateResponseLength(t), createsKey: true})
	if err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, false, err)
	}
	if err := d.confirmDescription(ctx, op, p.instruction, slot, entry.description); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, true, err)
	}
	object := hsm.Object{Slot: slot, Type: t, Attributes: cloneAttributes(attributes)}
	var statement []byte
	if !t.Symmetric() {
		if statement, err = d.completeResponse(ctx, op, slot, response); err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, true, err)
		}
		if object.Public, err = verifyKeyRequest(response, t); err == nil {
			err = d.storeKeyRequest(ctx, op, slot, response)
		} else { // the reader may have cut the answer
			object.Public, err = d.finishAs(ctx, op, slot, t, attributes)
		}
		if err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, true, err)
		}
	}
	d.keyCache[slot] = object
	if isWhole(statement) { // also one that this driver cannot read
		object.Attestation = &hsm.Attestation{
			Format: hsm.AttestationCVC, Statement: bytes.Clone(statement), Chain: bytes.Clone(d.certificate),
		}
	}
	return object, nil
}

// completeResponse completes an answer to GENERATE that the reader has cut, if the card has written it to the key's file.
func (d *Device) completeResponse(ctx context.Context, op string, slot hsm.Slot, response []byte) ([]byte, error) {
	if isWhole(response) {
		return response, nil
	}
	stored, err := d.readFile(ctx, op, fileID(prefixPublic, slot))
	if isNoFile(err) || err == nil && !bytes.HasPrefix(stored, response) {
		return response, nil
	}
	return stored, err
}

// generateResponseLength returns how long the answer to GENERATE is: for AES, there is none.
func generateResponseLength(t hsm.KeyType) int {
	if t.Symmetric() {
		return 0
	}
	return anyLength
}

// cloneAttributes copies the attributes that an object keeps from those of the caller.
func cloneAttributes(a hsm.Attributes) hsm.Attributes {
	a.Tag, a.Type, a.Expected = append([]byte(nil), a.Tag...), "", nil
	return a
}

// verifyKeyRequest reads the request that a card returns for a new key. The request must be for a key of
// the wanted type, and be signed by the key itself.
func verifyKeyRequest(response []byte, t hsm.KeyType) (crypto.PublicKey, error) {
	request, err := cvc.ParseRequest(response)
	if err != nil {
		return nil, err
	}
	if publicKeyType(request.Public) != t {
		return nil, fmt.Errorf("asked for a %s key, but the card made a %s key", t, publicKeyType(request.Public))
	}
	return request.Public, request.Check(request.Public)
}

// publicKeyType returns the type of a key with this public half, or "" if no card has such keys.
func publicKeyType(public crypto.PublicKey) hsm.KeyType {
	if t := keytype.FromPublicKey(public); t.Family != keytype.Ed25519 {
		return hsm.KeyType(t.Name)
	}
	return ""
}

// storeKeyRequest writes a request to the key's file, unless the card already has.
func (d *Device) storeKeyRequest(ctx context.Context, op string, slot hsm.Slot, request []byte) error {
	id := fileID(prefixPublic, slot)
	stored, err := d.readFile(ctx, op, id)
	if err != nil && !isNoFile(err) {
		return err
	}
	if bytes.Equal(stored, request) {
		return nil
	}
	if err == nil {
		if _, err := d.deleteObject(ctx, op, id); err != nil {
			return err
		}
	}
	return d.writeFile(ctx, op, id, request)
}

// rollBack deletes what a failed operation has left, and returns why the operation failed. Files
// without a key may remain: the next key in the slot overwrites them. If a key may remain, the
// outcome is unknown.
func (d *Device) rollBack(ctx context.Context, op string, slot hsm.Slot, keyCreated bool, cause error) error {
	var hsmErr *hsm.Error
	if !asError(cause, &hsmErr) {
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
		case isContext(err):
			return err
		}
		return d.doubt(op, fmt.Sprintf("%v; and undoing it failed: %v", cause, err), cause, err)
	}
	return cause
}
