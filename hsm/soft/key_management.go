package soft

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// anyKeyType disables the check of the key type in reserveSlot and unwrapKey.
const anyKeyType hsm.KeyType = ""

// reserveSlot validates a request to store a key and reserves the slot, so that the key can be generated
// or unwrapped without holding d.mu. After a success, the caller must call releaseSlot.
//
// Another call can initialise (erase) the device while d.mu is released. initCount is the number of
// initialisations so far, with which storeKey detects that. wrappingKeys are derived from the DKEK.
func (d *Device) reserveSlot(ctx context.Context, op string, slot hsm.Slot, keyType hsm.KeyType,
	attributes hsm.Attributes) (initCount uint64, wrappingKeys *keyblob.Keys, err error) {
	if err := ctx.Err(); err != nil {
		return 0, nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkLoggedInLocked(op); err != nil {
		return 0, nil, err
	}

	_, reserved := d.reserved[slot]
	switch {
	case slot < 1 || int64(slot) > int64(d.slots):
		return 0, nil, d.opError(op, hsm.ErrBadSlot, "")
	case keyType != anyKeyType && !slices.Contains(d.types, keyType):
		return 0, nil, d.opError(op, hsm.ErrUnsupported, d.unsupportedMessage(keyType))
	case len(attributes.Label) > hsm.MaxLabel || len(attributes.Tag) > hsm.MaxTag:
		return 0, nil, d.opError(op, hsm.ErrBadInput, "the key's label or tag is too long")
	case d.state.missingShares > 0:
		return 0, nil, d.opError(op, hsm.ErrSharesMissing, "")
	case reserved || d.entries.Get(slot) != nil:
		return 0, nil, d.opError(op, hsm.ErrSlotUsed, "")
	case d.occupiedSlotsLocked() >= d.slots:
		return 0, nil, d.opError(op, hsm.ErrFull, "")
	}
	d.reserved[slot] = struct{}{}
	return d.initCount, d.wrappingKeys, nil
}

// occupiedSlotsLocked counts the slots that contain a key or are reserved. Between storeKey and
// releaseSlot a slot is both, and is counted once.
func (d *Device) occupiedSlotsLocked() int {
	n := d.entries.Len()
	for slot := range d.reserved {
		if d.entries.Get(slot) == nil {
			n++
		}
	}
	return n
}

func (d *Device) releaseSlot(slot hsm.Slot) {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.reserved, slot)
}

// unsupportedMessage explains why the device rejects a key type. A generic type is one on a curve that the
// standard library does not implement. The device accepts those only with [Options.GenericCurves].
func (d *Device) unsupportedMessage(keyType hsm.KeyType) string {
	if keytype.ByName(keyType).Generic {
		return "the software device refuses " + string(keyType) + " keys, because Go has no constant-time " +
			"arithmetic for their curve: use a card or a PKCS #11 token, such as SoftHSM2"
	}
	text := "the software device makes no " + string(keyType) + " keys, only"
	for i, t := range d.types {
		if i > 0 {
			text += ","
		}
		text += " " + string(t)
	}
	return text
}

// storeKey writes k to a reserved slot and caches it. It does not sync. It fails if the device has been
// initialised since reserveSlot returned initCount.
func (d *Device) storeKey(op string, initCount uint64, slot hsm.Slot, keyType hsm.KeyType, k *key,
	attributes hsm.Attributes) (hsm.Object, error) {
	public, private, err := k.encode()
	if err != nil {
		return hsm.Object{}, d.opError(op, hsm.ErrUnsupported, err.Error())
	}
	r := keyRecord{slot: slot, keyType: keyType, label: []byte(attributes.Label), tag: attributes.Tag,
		public: public, private: private}
	record := r.encode()
	defer secret.Wipe(record)
	secret.Wipe(private)
	object, err := r.object()
	if err != nil {
		return hsm.Object{}, d.opError(op, hsm.ErrUnsupported, err.Error())
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkLoggedInLocked(op); err != nil {
		return hsm.Object{}, err
	}
	if d.initCount != initCount {
		return hsm.Object{}, d.opError(op, hsm.ErrNotLoggedIn, initialisedMeanwhile)
	}
	// d.log, the device's append-only file, prepends a mark to the record and encrypts both. The memory limit
	// applies to the resulting size.
	sealedSize := len(record) + markSize + secret.BoxOverhead
	if d.maxBytes > 0 && d.usedBytes+int64(sealedSize) > int64(d.maxBytes) {
		return hsm.Object{}, d.opError(op, hsm.ErrFull, "no key memory left")
	}

	at, err := d.appendLocked(record)
	if err != nil {
		return hsm.Object{}, d.opError(op, hsm.ErrStorage, err.Error())
	}
	id := d.addEntryLocked(r, record[1:], at) // skip the kind byte
	d.cache.add(id, k)
	return object, nil
}

// Generate generates a key in an empty slot. Call [Device.Sync] to make the key durable.
func (d *Device) Generate(ctx context.Context, slot hsm.Slot, keyType hsm.KeyType,
	attributes hsm.Attributes) (hsm.Object, error) {
	const op = "generate"
	initCount, _, err := d.reserveSlot(ctx, op, slot, keyType, attributes)
	if err != nil {
		return hsm.Object{}, err
	}
	defer d.releaseSlot(slot)
	k, err := generate(keyType)
	if err != nil {
		return hsm.Object{}, d.opError(op, hsm.ErrUnsupported, err.Error())
	}
	return d.storeKey(op, initCount, slot, keyType, k, attributes)
}

// Delete deletes the key in a slot. Call [Device.Sync] to make the deletion durable. The key's sealed
// record remains in the file until the file is next rewritten.
func (d *Device) Delete(ctx context.Context, slot hsm.Slot) error {
	const op = "delete"
	if err := ctx.Err(); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.checkLoggedInLocked(op); err != nil {
		return err
	}
	if d.entries.Get(slot) == nil {
		return d.opError(op, hsm.ErrNoKey, "")
	}

	if _, err := d.appendLocked(encodeDelete(slot)); err != nil {
		return d.opError(op, hsm.ErrStorage, err.Error())
	}
	d.removeEntryLocked(slot)
	d.maybeCompactLocked()
	return nil
}

// Wrap returns the key in a slot, encrypted under the DKEK. kind selects the format: [hsm.BlobSmartCardHSM]
// or "" for the card's, which is randomised, or [hsm.BlobPKCS11] for a token's, which is deterministic.
func (d *Device) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	return d.wrap(ctx, slot, kind, nil)
}

// wrap implements Wrap. algorithms lists the algorithms that the blob permits, or is nil for the default list.
func (d *Device) wrap(ctx context.Context, slot hsm.Slot, kind string, algorithms []byte) ([]byte, error) {
	const op = "wrap"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	return d.wrapKey(op, k.toKeyblob(algorithms), kind)
}

// WrapPlain is like [Device.Wrap], but wraps a plaintext key that the caller supplies. It does not store the key.
func (d *Device) WrapPlain(ctx context.Context, key keyblob.PrivateKey, kind string) ([]byte, error) {
	const op = "wrap"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	d.mu.RLock()
	err := d.checkLoggedInLocked(op)
	d.mu.RUnlock()
	if err != nil {
		return nil, err
	}
	return d.wrapKey(op, key, kind)
}

// wrapKey encrypts private under the DKEK, in the format that kind selects.
func (d *Device) wrapKey(op string, private keyblob.PrivateKey, kind string) ([]byte, error) {
	wrap := (*keyblob.Keys).Wrap
	switch kind {
	case "", hsm.BlobSmartCardHSM:
	case hsm.BlobPKCS11:
		wrap = (*keyblob.Keys).WrapForToken
	default:
		return nil, d.opError(op, hsm.ErrUnsupported, fmt.Sprintf("the software device wraps no key as %q", kind))
	}

	d.mu.RLock()
	keys := d.wrappingKeys
	d.mu.RUnlock()
	if keys == nil {
		return nil, d.opError(op, hsm.ErrSharesMissing, "")
	}
	if ec, ok := private.(keyblob.EC); ok {
		if !d.genericCurves && ec.Key != nil && keytype.ByCurve(ec.Key.Curve).Generic {
			return nil, d.opError(op, hsm.ErrUnsupported, d.unsupportedMessage(hsm.KeyType(keyblob.TypeNameOf(ec))))
		}
		ec.WholeBytes = d.wholeBytes // whether to round the recorded key size up, as some cards do
		private = ec
	}

	blob, err := wrap(keys, private)
	switch {
	case errors.Is(err, keyblob.ErrWiped):
		return nil, d.interruptedError(op)
	case errors.Is(err, keyblob.ErrUnsupported):
		return nil, d.opError(op, hsm.ErrUnsupported, err.Error())
	case err != nil:
		return nil, d.opError(op, hsm.ErrStorage, "the stored key is not valid: "+err.Error())
	}
	return blob, nil
}

// Unwrap decrypts a wrapped key and stores it in an empty slot. If attributes.Type is set, the key must
// have that type. Call [Device.Sync] to make the key durable.
func (d *Device) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte,
	attributes hsm.Attributes) (hsm.Object, error) {
	const op = "unwrap"
	initCount, keys, err := d.reserveSlot(ctx, op, slot, anyKeyType, attributes)
	if err != nil {
		return hsm.Object{}, err
	}
	defer d.releaseSlot(slot)
	keyType, k, err := d.unwrapKey(op, keys, blob, attributes.Type)
	if err != nil {
		return hsm.Object{}, err
	}
	return d.storeKey(op, initCount, slot, keyType, k, attributes)
}

// unwrapKey decrypts and parses a wrapped key. want is the expected key type, or anyKeyType.
//
// Unless [Options.GenericCurves] is set, it rejects keys on generic curves, whose arithmetic is not
// constant-time. It checks both want and, through UnwrapConstantTime, the curve inside the blob.
func (d *Device) unwrapKey(op string, keys *keyblob.Keys, blob []byte, want hsm.KeyType) (hsm.KeyType, *key, error) {
	if keytype.ByName(want).Generic && !d.genericCurves {
		return "", nil, d.opError(op, hsm.ErrUnsupported, d.unsupportedMessage(want))
	}
	unwrap := keys.UnwrapConstantTime // want may be empty or wrong
	if d.genericCurves {
		unwrap = keys.Unwrap
	}
	unwrapped, err := unwrap(blob)
	if errors.Is(err, keyblob.ErrWiped) {
		return "", nil, d.interruptedError(op)
	}
	if err != nil {
		return "", nil, d.opError(op, blobError(err), err.Error())
	}

	keyType, k, err := fromKeyblob(unwrapped)
	if err != nil {
		unwrapped.Wipe()
		return "", nil, d.opError(op, hsm.ErrUnsupported, err.Error())
	}
	if want != anyKeyType && want != keyType {
		unwrapped.Wipe()
		return "", nil, d.opError(op, hsm.ErrBadBlob, fmt.Sprintf("it holds a key of type %s, not %s", keyType, want))
	}
	return keyType, k, nil
}

// PublicOf unwraps a key without storing it, and returns its public key. The public key is computed from
// the private key, so it proves which key the blob contains. PublicOf returns [hsm.ErrUnsupported] for RSA
// and symmetric keys. Its other errors are those of [Device.Unwrap].
func (d *Device) PublicOf(ctx context.Context, blob []byte, keyType hsm.KeyType) (crypto.PublicKey, error) {
	const op = "unwrap"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if keyType.Family() != hsm.FamilyEC && !keyType.SignsMessages() { // neither EC, Ed25519 nor ML-DSA
		return nil, d.opError(op, hsm.ErrUnsupported,
			"only elliptic curve and ML-DSA keys can be compared by their public key")
	}

	d.mu.RLock()
	keys, err := d.wrappingKeys, d.checkLoggedInLocked(op)
	d.mu.RUnlock()
	if err != nil {
		return nil, err
	}
	if keys == nil {
		return nil, d.opError(op, hsm.ErrSharesMissing, "")
	}

	_, k, err := d.unwrapKey(op, keys, blob, keyType)
	if err != nil {
		return nil, err
	}
	private := k.toKeyblob(nil)
	defer private.Wipe()
	return private.Public(), nil
}

// blobError maps an unwrap error of package keyblob to a sentinel error of package hsm.
func blobError(err error) error {
	switch {
	case errors.Is(err, keyblob.ErrWrongDKEK):
		return hsm.ErrWrongDKEK
	case errors.Is(err, keyblob.ErrUnsupported):
		return hsm.ErrUnsupported
	}
	return hsm.ErrBadBlob
}

// interruptedError returns the error of an operation whose wrapping keys were wiped while it ran. That
// happens when a concurrent call closes or initialises the device, or changes its DKEK.
func (d *Device) interruptedError(op string) error {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if err := d.checkLoggedInLocked(op); err != nil {
		return err
	}
	return d.opError(op, hsm.ErrNotLoggedIn, initialisedMeanwhile)
}

const initialisedMeanwhile = "the device was reinitialised during the operation"
