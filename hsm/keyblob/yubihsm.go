package keyblob

import (
	"bytes"
	"crypto"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// yubihsmBlobKind marks a YubiHSMBlob. It is stored where a SmartCard-HSM blob has its Type, and is not a valid Type.
const yubihsmBlobKind = 0x12

// CheckSize is the length in bytes of YubiHSMBlob.Check, which is an AES-CMAC.
const CheckSize = macSize

// minYubiHSMWrapped is the size of the AES-CCM nonce and tag. A wrapped key must be longer than this.
const minYubiHSMWrapped = 13 + 16

// YubiHSMBlob is a key wrapped by a YubiHSM 2 in its own format, together with metadata that the device's
// host added. This package cannot decrypt it. Only Wrapped is authenticated, so a caller that unwraps it
// in a YubiHSM must check that the other fields match the key.
//
// The encoding is the KCV, yubihsmBlobKind, the type, the object number, the length-prefixed identity (Public,
// or else Size and Check) and the wrapped key.
type YubiHSMBlob struct {
	KCV    [KCVSize]byte    // identifies the DKEK from which the wrapping key is derived
	Type   Type             // TypeRSA, TypeEC or TypeAES
	Number uint16           // the key's object number, which is the same in every YubiHSM
	Public crypto.PublicKey // *rsa.PublicKey or *ecdsa.PublicKey; nil for AES

	// Size and Check are set only for an AES key. They are its length in bytes and a CMAC that identifies it.
	Size  int
	Check [CheckSize]byte

	Wrapped []byte
}

// IsYubiHSMBlob reports whether blob is marked as a [YubiHSMBlob]. It does not validate the blob.
func IsYubiHSMBlob(blob []byte) bool { return len(blob) > KCVSize && blob[KCVSize] == yubihsmBlobKind }

// Bytes returns the encoded blob. The error wraps [ErrMalformed] or [ErrUnsupported].
func (b YubiHSMBlob) Bytes() ([]byte, error) {
	identity, err := b.marshalIdentity()
	if err != nil {
		return nil, fmt.Errorf("keyblob: YubiHSM blob: %w", err)
	}
	// The kind, type, object number and length prefix take 6 bytes.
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
	return clone(w.buf), nil
}

// marshalIdentity encodes the field that identifies the key: the public key in DER or, for an AES key, Size
// followed by Check.
func (b YubiHSMBlob) marshalIdentity() ([]byte, error) {
	switch {
	case b.Type != TypeRSA && b.Type != TypeEC && b.Type != TypeAES:
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, b.Type)
	case b.Type != TypeAES && (b.Size != 0 || b.Check != [CheckSize]byte{}):
		return nil, fmt.Errorf("%w: an AES check value with a key of type %s", ErrMalformed, b.Type)
	case b.Type == TypeAES && checkAESSize(b.Size) != nil:
		return nil, fmt.Errorf("%w: an AES key of %d bytes", ErrUnsupported, b.Size)
	}
	// The public key is validated and encoded as in a TokenBlob. For AES, this checks that there is none.
	public, err := TokenBlob{Type: b.Type, Public: b.Public}.marshalPublic()
	if err == nil && b.Type == TypeAES {
		return append([]byte{byte(b.Size)}, b.Check[:]...), nil
	}
	return public, err
}

// ParseYubiHSMBlob parses a blob without decrypting it, so no field of the result is verified. The result
// does not alias blob. The error wraps [ErrMalformed] or [ErrUnsupported].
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
	copy(b.KCV[:], r.raw(KCVSize+1, "check value")) // also skips yubihsmBlobKind
	if kind := r.raw(1, "type"); kind != nil {
		b.Type = Type(kind[0])
	}
	b.Number = uint16(r.uint16("object number"))
	identity := r.lengthPrefixed(MaxBlob, "identity")
	switch {
	case r.err != nil:
		return b, r.err
	// An AES identity of the wrong length matches no case. It leaves Size zero, which marshalIdentity rejects below.
	case b.Type == TypeAES && len(identity) == 1+CheckSize:
		b.Size = int(identity[0])
		copy(b.Check[:], identity[1:])
	case b.Type != TypeAES:
		if b.Public, err = keytype.ParsePublic(identity); err != nil {
			return b, fmt.Errorf("%w: public key: %w", ErrMalformed, err)
		}
	}

	// Require the canonical encoding, so that each blob has only one valid form.
	if canonical, err := b.marshalIdentity(); err != nil {
		return b, err
	} else if !bytes.Equal(canonical, identity) {
		return b, fmt.Errorf("%w: the public key is not in DER", ErrMalformed)
	}
	b.Wrapped = clone(r.rest)
	if len(b.Wrapped) <= minYubiHSMWrapped {
		return b, fmt.Errorf("%w: %d bytes of wrapped key", ErrMalformed, len(b.Wrapped))
	}
	return b, nil
}

// YubiHSMKey returns a copy of the AES-256 wrapping key for YubiHSMs, which is loaded into a device
// once, during provisioning. The caller must wipe the copy. After [Keys.Wipe], the result is empty.
func (k *Keys) YubiHSMKey() *secret.Bytes { return k.copyDerivedKey(yubihsmKeyOffset) }
