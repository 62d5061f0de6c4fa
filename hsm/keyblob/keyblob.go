// Package keyblob reads and writes the byte formats of a SmartCard-HSM: the key blob, which is a key that
// a device wrapped; the .pbe file, which keeps one DKEK (device key encryption key) share under a
// password; and the file of sc-hsm-tool --wrap-key. It also has the blobs for the keys of PKCS#11 tokens
// ([TokenBlob]) and YubiHSMs ([YubiHSMBlob]). It does not use any device. It is for device drivers, and
// for callers of package operator that handle share files. The part of its API that the module's
// testdata/api.txt lists is stable, and the rest may change. The stable part includes [NewShareKey] and
// [OpenShare]. Its formats are stable; see docs/format.md.
//
// Start with [NewKeys], which derives the wrapping keys of a DKEK once, for any number of
// calls of [Keys.Wrap] and [Keys.Unwrap]. [Wrap] and [Unwrap] do both for a single key.
// [ParseHeader] reads the unencrypted part of a blob.
//
// Guaranteed: Unwrap decrypts a card's blob only if the check value and the MAC over the
// whole blob are right. It returns only keys whose private and public halves belong
// together, on a curve or of a size that docs/format.md names. Not guaranteed: that a key
// is the expected one (compare Public, then let the key prove itself), or secrecy towards
// a holder of the DKEK: with the DKEK and a blob, anyone can compute the private key.
//
//	keys, err := keyblob.NewKeys(dkek)
//	defer keys.Wipe()
//	blob, err := keys.Wrap(keyblob.EC{Key: private})
//	key, err := keys.Unwrap(blob) // a keyblob.EC again; reads blobs of keys.WrapForToken too
package keyblob

import (
	"errors"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// The errors, for errors.Is.
var (
	// ErrWrongDKEK: the check value is that of another DKEK.
	ErrWrongDKEK = errors.New("wrapped under another DKEK")
	// ErrDamaged: the check value is right, but the MAC is not.
	ErrDamaged = errors.New("blob is damaged")
	// ErrMalformed: the layout is not that of the format; or the MAC is right, but the
	// parts of the key do not belong together.
	ErrMalformed = errors.New("malformed")
	// ErrUnsupported: well formed, but with a type, curve or size that is not supported.
	ErrUnsupported = errors.New("not supported")
	// ErrWrongPassword: the share file does not decrypt to a share.
	ErrWrongPassword = errors.New("wrong password, or not a DKEK share file of 32 bytes")
	// ErrWiped: the Keys were wiped.
	ErrWiped = errors.New("DKEK was wiped")
)

// Wrap wraps one key under a 32-byte DKEK. See [Keys.Wrap].
func Wrap(dkek *secret.Bytes, key PrivateKey) ([]byte, error) {
	keys, err := NewKeys(dkek)
	if err != nil {
		return nil, err
	}
	defer keys.Wipe()
	return keys.Wrap(key)
}

// Unwrap reverses [Wrap]. See [Keys.Unwrap].
func Unwrap(dkek *secret.Bytes, blob []byte) (PrivateKey, error) {
	keys, err := NewKeys(dkek)
	if err != nil {
		return nil, err
	}
	defer keys.Wipe()
	return keys.Unwrap(blob)
}
