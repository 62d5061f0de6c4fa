package smartcard

import (
	"context"
	"crypto"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// These are the instruction bytes and the P2 parameters of the WRAP and UNWRAP commands.
const (
	insWrap, algorithmWrap     = 0x72, 0x92
	insUnwrap, algorithmUnwrap = 0x74, 0x93
)

// Wrap returns the key in slot as a blob, that is, encrypted under the DKEK. Only the card's native format is
// supported, so kind must be empty or [hsm.BlobSmartCardHSM].
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	const op = "wrap"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return nil, err
	}
	defer done()
	switch {
	case kind != "" && kind != hsm.BlobSmartCardHSM:
		return nil, d.fail(op, hsm.ErrUnsupported, fmt.Sprintf("a SmartCard-HSM wraps no key as %q", kind))
	case slot < 1 || slot > maxSlots:
		return nil, d.fail(op, hsm.ErrNoKey, "")
	}
	blob, statusWord, err := d.sendWithRetry(ctx, op, wrapCommand(slot))
	switch {
	case err != nil:
		return nil, err
	case statusWord == statusNotFound || statusWord == statusNoFile:
		delete(d.keyCache, slot) // the slot is empty; statusError reports that below
	case statusWord == statusConditions:
		return nil, d.fail(op, hsm.ErrUnsupported,
			"this key cannot leave the card: its algorithm list lacks the wrap (92), or the card makes no backups")
	}
	if err := d.statusError(op, statusWord); err != nil {
		return nil, err
	}
	if d.mayBeTruncated(blob) {
		return nil, d.fail(op, hsm.ErrTooLarge,
			fmt.Sprintf("the wrapped key is too long for the reader, which limits responses to %d bytes: "+
				"use another reader",
				d.options.Answer))
	}
	if _, err := keyblob.ParseHeader(blob); err != nil {
		return nil, d.fail(op, hsm.ErrUnsupported, fmt.Sprintf("the card's blob is malformed: %v: %s", err, readerHint))
	}
	return blob, nil
}

func wrapCommand(slot hsm.Slot) apdu {
	return apdu{
		class: classVendor, instruction: insWrap, p1: byte(slot), p2: algorithmWrap,
		responseLen: anyLength, readOnly: true,
	}
}

// Unwrap imports a wrapped key into an empty slot. A card does not return the public key, so Unwrap computes it from
// signatures. For an RSA key, it first checks whether attributes.Expected is the public key, which is faster.
//
// AES-192 and AES-256 blobs are indistinguishable. Unwrap assumes AES-256 unless attributes.Type is [hsm.AES192].
func (d *Device) Unwrap(
	ctx context.Context, slot hsm.Slot, blob []byte, attributes hsm.Attributes,
) (hsm.Object, error) {
	const op = "unwrap"
	done, err := d.beginLoggedIn(ctx, op)
	if err != nil {
		return hsm.Object{}, err
	}
	defer done()
	if _, err := d.prepareSlot(ctx, op, slot, attributes); err != nil {
		return hsm.Object{}, err
	}
	family, bits, err := d.validateBlob(ctx, op, blob, attributes.Type)
	if err != nil {
		return hsm.Object{}, err
	}

	// The description is the PKCS #15 file on the card that holds the key's label and tag. Write it first, so that an
	// interruption does not leave a key without them.
	keyCreated := false
	description := newDescription(slot, family, bits, attributes).encode(slot)
	if err := d.writeFile(ctx, op, fileID(prefixDescription, slot), description); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
	}
	statusWord, err := d.sendBlob(ctx, op, slot, blob)
	if err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
	}
	if err := d.unwrapStatusError(op, statusWord); err != nil {
		return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
	}

	keyCreated = true // from here on, a rollback must delete the key too
	object := hsm.Object{Slot: slot, Type: keyTypeBySize(family, bits), Attributes: cloneAttributes(attributes)}
	if family == hsm.FamilyAES {
		// Some cards replace the description when they create a key.
		if err := d.ensureDescription(ctx, op, insUnwrap, slot, description); err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
		}
	} else {
		if object.Public, err = d.completeKeyPair(ctx, op, slot, family, attributes); err != nil {
			return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
		}
		object.Type = publicKeyType(object.Public)
		if attributes.Type != "" && attributes.Type != object.Type {
			err := d.typeMismatchError(op, object.Type, attributes.Type)
			return hsm.Object{}, d.rollBack(ctx, op, slot, keyCreated, err)
		}
	}
	d.keyCache[slot] = object
	return object, nil
}

// sendBlob sends the UNWRAP command. A blob that is too long for one command is first written to a file in chunks, as
// the vendor's scripts and OpenSC do.
func (d *Device) sendBlob(ctx context.Context, op string, slot hsm.Slot, blob []byte) (status, error) {
	command := apdu{class: classVendor, instruction: insUnwrap, p1: byte(slot), p2: algorithmUnwrap, createsKey: true}
	// The command must fit both the card's buffer and the size that is safe for readers. If extended-length APDUs are
	// disabled, the length of the data must also fit in one byte.
	fitsOneCommand := len(blob)+commandOverhead <= min(d.options.Buffer, safeCommandSize) &&
		(!d.options.shortLengthsOnly() || len(blob) <= 255)
	// A context from WithChains tests command chaining, which splits a long command into several APDUs. The blob is
	// then sent as the command's data whatever its length.
	if fitsOneCommand || ctx.Value(chainsKey{}) != nil {
		command.data = blob
		_, statusWord, err := d.sendWithRetry(ctx, op, command)
		return statusWord, err
	}
	if err := d.writeFile(ctx, op, fileBlob, blob); err != nil {
		return 0, err
	}
	_, statusWord, err := d.sendWithRetry(ctx, op, command) // without data, UNWRAP reads the blob from the file
	if err == nil {
		// A failure to delete the file only wastes memory, and the next long blob replaces it.
		_, _ = d.deleteObject(ctx, op, fileBlob)
	}
	return statusWord, err
}

// typeMismatchError returns the error for a blob whose key does not have the type that the caller specified.
func (d *Device) typeMismatchError(op string, got, want hsm.KeyType) error {
	return d.fail(op, hsm.ErrBadBlob, fmt.Sprintf("it holds a key of type %s, not %s", got, want))
}

// unwrapStatusError converts the status of UNWRAP to an error, or to nil on success.
func (d *Device) unwrapStatusError(op string, statusWord status) error {
	switch statusWord {
	case statusBadData, statusInvalid:
		return d.fail(op, hsm.ErrBadBlob, "the card answered with "+statusWord.String())
	case statusBadCommandLen:
		return d.fail(op, hsm.ErrTooLarge, fmt.Sprintf("the card answered with %s: %s", statusWord, readerHint))
	}
	return d.statusError(op, statusWord)
}

// validateBlob checks that a blob suits this card and its DKEK, and is consistent with want unless that is empty. It
// returns the key's family and its size in bits. The size is 0 (unknown) for RSA and EC; for AES, see aesKeyBits.
func (d *Device) validateBlob(ctx context.Context, op string, blob []byte, want hsm.KeyType) (hsm.Family, int, error) {
	if err := d.ensureLoggedIn(ctx, op); err != nil { // without a login, a card may show a check value of zeros
		return "", 0, err
	}
	state, _, err := d.readDKEKStatus(ctx, op)
	if err != nil {
		return "", 0, err
	}
	header, err := keyblob.ParseHeader(blob)
	switch {
	case keyblob.IsTokenBlob(blob):
		return "", 0, d.fail(op, hsm.ErrUnsupported, "a PKCS#11 token's blob: no SmartCard-HSM reads it")
	case keyblob.IsYubiHSMBlob(blob):
		return "", 0, d.fail(op, hsm.ErrUnsupported, "a YubiHSM's blob: no SmartCard-HSM reads it")
	case err != nil:
		return "", 0, d.fail(op, hsm.ErrBadBlob, err.Error())
	case hsm.KCV(header.KCV) != state.KCV:
		return "", 0, d.fail(op, hsm.ErrWrongDKEK,
			fmt.Sprintf("its check value is %x, the card's is %x", header.KCV, state.KCV))
	}

	family, bits := hsm.Family(""), 0
	switch header.Type {
	case keyblob.TypeRSA, keyblob.TypeRSACRT:
		family = hsm.FamilyRSA
	case keyblob.TypeEC:
		family = hsm.FamilyEC
	case keyblob.TypeAES:
		family, bits = hsm.FamilyAES, aesKeyBits(ciphertextLength(blob, header), want)
	case keyblob.TypeEd25519:
		return "", 0, d.fail(op, hsm.ErrUnsupported, "a SmartCard-HSM has no Ed25519")
	default:
		return "", 0, d.fail(op, hsm.ErrBadBlob, "a SmartCard-HSM has no keys of "+header.Type.String())
	}
	// Firmware 3.1 cannot unwrap a key pair that is restricted to a list of algorithms.
	if d.version == firmware31 && family != hsm.FamilyAES && len(header.Algorithms) > 0 {
		return "", 0, d.fail(op, hsm.ErrUnsupported,
			fmt.Sprintf("firmware %s takes back no %s key that has an algorithm list: %s",
				d.version, header.Type, firmwareUpdateHint))
	}

	// For RSA and EC, bits is 0, so only the family is compared here. Unwrap checks the exact type after the import.
	switch {
	case want == "" || (want.Family() == family && bits == 0):
		return family, bits, nil
	case want.Family() != family:
		return "", 0, d.fail(op, hsm.ErrBadBlob,
			fmt.Sprintf("it holds an %s key, not one of type %s", header.Type, want))
	case want.Bits() != bits:
		return "", 0, d.typeMismatchError(op, keyTypeBySize(family, bits), want)
	}
	return family, bits, nil
}

// aesKeyBits infers the size of an AES key from the length of its ciphertext, which covers 8 random bytes, a 2-byte
// length, the key and padding. The length is the same for 192 and 256 bits, so want decides between those.
func aesKeyBits(ciphertext int, want hsm.KeyType) int {
	const aes128Ciphertext = 32
	switch {
	case ciphertext <= aes128Ciphertext:
		return 128
	case want == hsm.AES192:
		return 192
	}
	return 256
}

// ciphertextLength returns the length of a blob's ciphertext.
func ciphertextLength(blob []byte, h keyblob.Header) int {
	const fixed = keyblob.KCVSize + 1 + 4*2 + 16 // check value, type, four 2-byte lengths, MAC
	return len(blob) - fixed - len(h.DefaultAlgorithm) - len(h.Algorithms) - len(h.AccessConditions) - len(h.KeyOID)
}

// completeKeyPair computes the public key of the key in slot, stores it in the card, and rewrites the description
// with the key's size.
//
// A card stores a public key as a card-verifiable certificate (CVC) request. Such a request has an inner signature by
// the key, and an outer one with which a card normally attests the key. Here the key itself creates both.
func (d *Device) completeKeyPair(
	ctx context.Context, op string, slot hsm.Slot, family hsm.Family, attributes hsm.Attributes,
) (crypto.PublicKey, error) {
	public, err := d.recoverPublicKey(ctx, op, slot, family, attributes.Expected)
	if err != nil {
		return nil, err
	}
	sign := func(digest []byte) ([]byte, error) { return d.selfSign(ctx, op, slot, public, digest) }
	// The issuer and subject names are placeholders, like those that a card writes for a key without a certificate.
	template := cvc.Template{Authority: "UTCA00001", Holder: "UTKCUST00001", Public: public}
	request, err := template.Request(sign, template.Holder, sign)
	if err != nil {
		return nil, d.signerError(err)
	}
	parsed, err := cvc.ParseRequest(request)
	if err == nil {
		err = parsed.Check(public)
	}
	if err != nil {
		return nil, d.fail(op, hsm.ErrUnsupported,
			"the key's signature does not match the public key that was found: "+err.Error())
	}
	if err := d.storeKeyRequest(ctx, op, slot, request); err != nil {
		return nil, err
	}
	t := publicKeyType(public)
	full := newDescription(slot, t.Family(), t.Bits(), attributes).encode(slot)
	return public, d.writeFile(ctx, op, fileID(prefixDescription, slot), full)
}

// completeKeyPairOfType is like completeKeyPair, but returns an error unless the key has type t.
func (d *Device) completeKeyPairOfType(
	ctx context.Context, op string, slot hsm.Slot, t hsm.KeyType, attributes hsm.Attributes,
) (crypto.PublicKey, error) {
	public, err := d.completeKeyPair(ctx, op, slot, t.Family(), attributes)
	if err == nil && publicKeyType(public) != t {
		err = d.fail(op, hsm.ErrUnsupported,
			fmt.Sprintf("the card generated a key of type %s, not %s", publicKeyType(public), t))
	}
	return public, err
}

// signerError strips the wrapping that package cvc adds to a signer's error.
func (d *Device) signerError(err error) error {
	if inner := errors.Unwrap(err); inner != nil {
		return inner
	}
	return err
}
