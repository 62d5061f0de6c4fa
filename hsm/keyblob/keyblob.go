// Package keyblob reads and writes the byte formats of a SmartCard-HSM: the key blob, which is a key that
// a device wrapped; the .pbe file, which keeps one DKEK (device key encryption key) share under a
// password; and the file of sc-hsm-tool --wrap-key. It also has the blobs for the keys of PKCS#11 tokens
// ([TokenBlob]) and YubiHSMs ([YubiHSMBlob]). It does not use any device. It is for device drivers, and
// for callers of package operator that handle share files. The part of its API that the module's
// testdata/api.txt lists is stable, and the rest may change. The stable part includes [NewShareKey] and
// [OpenShare]. Its formats are stable; see docs/format.md.
//
// Start with [NewKeys], which derives the wrapping keys of a DKEK once, for any number of calls to
// [Keys.Wrap] and [Keys.Unwrap]. [Wrap] and [Unwrap] are shortcuts for a single key. [ParseHeader] reads
// the unencrypted part of a SmartCard-HSM blob. Every kind of blob begins with the key check value (KCV)
// of its DKEK, a short hash that identifies the DKEK.
//
// Unwrap decrypts a SmartCard-HSM blob only after it has verified the KCV and the MAC over the whole
// blob. It returns a key only if its private and public parts match, and if docs/format.md lists its
// curve or size.
//
// Unwrap cannot know whether the key is the expected one. The caller must compare the public key and
// then test the key, for example with a signature. A blob also gives no protection against anyone who
// has the DKEK, since the DKEK is all that is needed to decrypt it.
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

// These errors are usually wrapped. Test for them with [errors.Is].
var (
	// ErrWrongDKEK means that a blob has the key check value of a different DKEK.
	ErrWrongDKEK = errors.New("wrapped under another DKEK")
	// ErrDamaged means that the integrity check of a wrapped key failed.
	ErrDamaged = errors.New("blob is damaged")
	// ErrMalformed means that the input does not have the layout of its format, or that the parts of a
	// key are inconsistent.
	ErrMalformed = errors.New("malformed")
	// ErrUnsupported means that the input is well formed, but has an unsupported type, curve, size or field.
	ErrUnsupported = errors.New("not supported")
	// ErrWrongPassword means that a share file did not decrypt to a correctly padded share.
	ErrWrongPassword = errors.New("wrong password, or not a DKEK share file of 32 bytes")
	// ErrWiped means that a [Keys] was used after [Keys.Wipe].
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
