package keyblob

import (
	"crypto"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// HMAC is an HMAC key of 32, 48 or 64 bytes. Its blob is this project's extension of the SmartCard-HSM format,
// and has no list of permitted algorithms.
type HMAC struct {
	redacted
	Key []byte
}

func (HMAC) Type() Type               { return TypeHMAC }
func (HMAC) Public() crypto.PublicKey { return nil }
func (HMAC) algorithms() []byte       { return nil }
func (k HMAC) Wipe()                  { secret.Wipe(k.Key) }

func (k HMAC) encode(w *writer) error {
	if err := checkHMACSize(len(k.Key)); err != nil {
		return err
	}
	w.lengthPrefixed(k.Key)
	return nil
}

// decodeHMAC reverses HMAC.encode. The caller has already read the length prefix, size, from r.
func decodeHMAC(r *reader, size int) (PrivateKey, error) {
	if err := checkHMACSize(size); err != nil {
		return nil, err
	}
	key := r.raw(size, "key")
	if err := r.checkPadding(); err != nil { // also reports a failed read
		return nil, err
	}
	return HMAC{Key: clone(key)}, nil
}

func checkHMACSize(size int) error {
	if keytype.BySize(keytype.HMAC, 8*size).Name == "" {
		return fmt.Errorf("%w: a key of %d bytes: 32, 48 or 64", ErrUnsupported, size)
	}
	return nil
}
