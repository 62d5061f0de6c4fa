package keyblob

import (
	"bytes"
	"crypto"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// yubihsmBlobKind is in the place where a SmartCard-HSM's blob has the key type. No type has this value.
const yubihsmBlobKind = 0x12

// CheckSize is the length of YubiHSMBlob.Check in bytes: that of an AES-CMAC.
const CheckSize = macSize

// minYubiHSMWrapped is the nonce and the tag of a wrapped key, without any content.
const minYubiHSMWrapped = 13 + 16

// YubiHSMBlob is a key that a YubiHSM 2 wrapped in its own format, with fields that its host
// added. Only Wrapped is authenticated, and only a YubiHSM reads it. A caller that unwraps it must
// check that the other fields belong to the key.
type YubiHSMBlob struct {
	KCV    [KCVSize]byte    // of the DKEK that the wrapping key is derived from
	Type   Type             // TypeRSA, TypeEC or TypeAES
	Number uint16           // the key's object number, which is the same in every YubiHSM
	Public crypto.PublicKey // *rsa.PublicKey or *ecdsa.PublicKey; nil for AES

	// Only for AES: the length of the key in bytes, and a CMAC by which it is recognised.
	Size  int
	Check [CheckSize]byte

	Wrapped []byte
}

// IsYubiHSMBlob reports whether a blob is a [YubiHSMBlob].
func IsYubiHSMBlob(blob []byte) bool { return len(blob) > KCVSize && blob[KCVSize] == yubihsmBlobKind }

// Bytes returns the encoded blob. Errors: [ErrMalformed], [ErrUnsupported].
func (b YubiHSMBlob) Bytes() ([]byte, error) {
	identity, err := b.identity()
	if err != nil {
		return nil, fmt.Errorf("keyblob: YubiHSM blob: %w", err)
	}
	if size := KCVSize + 6 + len(identity) + len(b.Wrapped); len(b.Wrapped) <= minYubiHSMWrapped || size > MaxBlob {
		return nil, fmt.Errorf("keyblob: YubiHSM blob: %w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	w := newWriter()
	w.raw(b.KCV[:])
	w.byte(yubihsmBlobKind)
	w.byte(byte(b.Type))
	w.uint16(int(b.Number))
	w.lengthPrefixed(identity)
	w.raw(b.Wrapped)
	return clone(w.b), nil
}

// identity returns what shows which key this is: the public key in DER, or the length and the check
// value of an AES key.
func (b YubiHSMBlob) identity() ([]byte, error) {
	switch {
	case b.Type == TypeEd25519:
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, b.Type)
	case b.Type != TypeAES && (b.Size != 0 || b.Check != [CheckSize]byte{}):
		return nil, fmt.Errorf("%w: an AES check value with a key of type %s", ErrMalformed, b.Type)
	case b.Type == TypeAES && b.Size != 16 && b.Size != 24 && b.Size != 32:
		return nil, fmt.Errorf("%w: an AES key of %d bytes", ErrUnsupported, b.Size)
	}
	public, err := TokenBlob{Type: b.Type, Public: b.Public}.marshalPublic()
	if err == nil && b.Type == TypeAES {
		return append([]byte{byte(b.Size)}, b.Check[:]...), nil
	}
	return public, err
}

// ParseYubiHSMBlob reads a blob without decrypting it, so nothing in it is proven. The YubiHSMBlob
// keeps no reference to blob. Errors: [ErrMalformed], [ErrUnsupported].
func ParseYubiHSMBlob(blob []byte) (YubiHSMBlob, error) {
	parsed, err := parseYubiHSMBlob(blob)
	if err != nil {
		return YubiHSMBlob{}, fmt.Errorf("keyblob: YubiHSM blob: %w", err)
	}
	return parsed, nil
}

func parseYubiHSMBlob(blob []byte) (b YubiHSMBlob, err error) {
	if !IsYubiHSMBlob(blob) || len(blob) > MaxBlob {
		return b, fmt.Errorf("%w: %d bytes that are not the blob of a YubiHSM", ErrMalformed, len(blob))
	}
	r := &reader{rest: blob}
	copy(b.KCV[:], r.raw(KCVSize+1, "check value"))
	if kind := r.raw(1, "type"); kind != nil {
		b.Type = Type(kind[0])
	}
	b.Number = uint16(r.uint16("object number"))
	identity := r.lengthPrefixed(MaxBlob, "identity")
	switch {
	case r.err != nil:
		return b, r.err
	case b.Type == TypeAES && len(identity) == 1+CheckSize:
		b.Size = int(identity[0])
		copy(b.Check[:], identity[1:])
	case b.Type != TypeAES:
		if b.Public, err = keytype.ParsePublic(identity); err != nil {
			return b, fmt.Errorf("%w: public key: %w", ErrMalformed, err)
		}
	}
	// Each blob has only one valid encoding.
	if canonical, err := b.identity(); err != nil {
		return b, err
	} else if !bytes.Equal(canonical, identity) {
		return b, fmt.Errorf("%w: the public key is not in DER", ErrMalformed)
	}
	if b.Wrapped = clone(r.rest); len(b.Wrapped) <= minYubiHSMWrapped {
		return b, fmt.Errorf("%w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	return b, nil
}

// YubiHSMKey returns the AES-256 key under which a YubiHSM wraps for this DKEK. Provisioning puts
// it into the device once. The caller wipes it. After Wipe it is empty.
func (k *Keys) YubiHSMKey() *secret.Bytes { return k.copyDerivedKey(yubihsmKeyOffset) }
