//go:build pkcs11

package pkcs11

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	_ "crypto/md5" // hashes that PKCS#1, PSS and OAEP may use
	"crypto/rsa"
	_ "crypto/sha1"
	_ "crypto/sha256"
	_ "crypto/sha3"
	_ "crypto/sha512"
	"encoding/asn1"
	"math/big"
	"slices"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/internal/rsapad"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// hashAvailable reports whether h is a valid hash function that is linked into the program.
func hashAvailable(h crypto.Hash) bool { return h > 0 && h <= crypto.BLAKE2b_512 && h.Available() }

// withKey calls do with a session and the key in slot, and returns its result. op names the operation in errors.
// The user must be logged in.
func (t *token) withKey(op string, slot hsm.Slot, do func(*session, keyHandle) ([]byte, error)) ([]byte, error) {
	var out []byte
	err := t.withLogin(op, readOnly, func(s *session) error {
		h, err := s.findKey(op, slot)
		if err != nil {
			return err
		}
		out, err = do(s, h)
		return err
	})
	return out, err
}

// sign signs input, which is the whole message for an Ed25519 or HMAC key, and otherwise a digest.
func (s *session) sign(op string, h keyHandle, input []byte, o hsm.SignOptions) ([]byte, error) {
	if h.key.object.Type.Family() == hsm.FamilyHMAC {
		return s.hmac(op, h, input, o)
	}
	if o.Hash != 0 && (!hashAvailable(o.Hash) || o.Hash.Size() != len(input)) {
		return nil, s.fail(op, hsm.ErrBadInput, "the input length must equal the digest size of a supported hash")
	}
	switch public := h.key.object.Public.(type) {
	case *ecdsa.PublicKey:
		if o.Scheme != hsm.ECDSA || o.Hash == 0 {
			return nil, s.fail(op, hsm.ErrBadInput, "an ECDSA key requires scheme ecdsa and a hash")
		}
		// ECDSA ignores the part of a digest that is longer than the curve's field (FIPS 186-5,
		// section 6.4.1), and a token may refuse it.
		fieldSize := (public.Curve.Params().BitSize + 7) / 8
		digest := input[:min(len(input), fieldSize)]
		// Yubico's module 2.8.0 refuses a digest that is shorter than SHA-1's. Leading zeros do not change its value.
		if missing := crypto.SHA1.Size() - len(digest); missing > 0 {
			digest = append(make([]byte, missing), digest...)
		}
		raw, err := s.callSign(h, mechanism(pkcs11.CKM_ECDSA, nil), digest)
		if err != nil {
			return nil, err
		}
		// The token returns r and s concatenated, whereas callers expect ASN.1.
		half := len(raw) / 2
		return asn1.Marshal(struct{ R, S *big.Int }{
			new(big.Int).SetBytes(raw[:half]), new(big.Int).SetBytes(raw[half:])})
	case ed25519.PublicKey:
		if o.Scheme != hsm.EdDSA || o.Hash != 0 {
			return nil, s.fail(op, hsm.ErrBadInput, "an Ed25519 key requires scheme ed25519 and no hash")
		}
		return s.callSign(h, mechanism(mechanismEdDSA, nil), input)
	case *rsa.PublicKey:
		return s.signRSA(op, h, public, input, o)
	}
	return nil, s.fail(op, hsm.ErrBadInput, "this type of key cannot sign: use an RSA, ECDSA or Ed25519 key")
}

// callSign calls C_SignInit and C_Sign.
func (s *session) callSign(h keyHandle, m []*pkcs11.Mechanism, input []byte) ([]byte, error) {
	if err := s.module.SignInit(s.handle, m, h.handle); err != nil {
		return nil, err
	}
	return s.module.Sign(s.handle, input)
}

// signRSA signs with an RSA key. If the token supports raw RSA (CKM_RSA_X_509), the driver applies the
// padding, so the token need not support the hash. Otherwise the token applies the padding.
func (s *session) signRSA(op string, h keyHandle, public *rsa.PublicKey, input []byte,
	o hsm.SignOptions) ([]byte, error) {
	padded, err := rsapad.Pad(public, input, o)
	if err != nil {
		return nil, s.fail(op, hsm.ErrBadInput, err.Error())
	}

	switch {
	case s.hasMechanism(pkcs11.CKM_RSA_X_509):
		return s.callSign(h, mechanism(pkcs11.CKM_RSA_X_509, nil), padded)
	case o.Scheme == hsm.PKCS1v15: // strip the prefix 00 01 FF.. 00, which the token adds itself
		separator := 2 + bytes.IndexByte(padded[2:], 0)
		data := padded[separator+1:]
		if s.traits.addsDigestInfo && slices.Contains(digestSizes, len(data)) {
			return nil, s.fail(op, hsm.ErrUnsupported, "this token cannot sign a digest without its DigestInfo")
		}
		return s.callSign(h, mechanism(pkcs11.CKM_RSA_PKCS, nil), data)
	}
	// The token applies the PSS padding, so padded has only served to validate the input.
	ids, known := hashMechanisms[o.Hash]
	if !known {
		return nil, s.fail(op, hsm.ErrUnsupported, "this token does not sign with this hash")
	}
	return s.callSign(h,
		mechanism(pkcs11.CKM_RSA_PKCS_PSS, pkcs11.NewPSSParams(ids.hash, ids.mgf, uint(o.Hash.Size()))), input)
}

// digestSizes has the input sizes to which traits.addsDigestInfo applies.
var digestSizes = []int{crypto.SHA1.Size(), crypto.SHA256.Size(), crypto.SHA384.Size(), crypto.SHA512.Size()}

// hashMechanisms maps a hash to the PKCS#11 identifiers that PSS and OAEP need: those of the hash itself
// and of its mask generation function (MGF1).
var hashMechanisms = map[crypto.Hash]struct{ hash, mgf uint }{
	crypto.SHA1:   {pkcs11.CKM_SHA_1, pkcs11.CKG_MGF1_SHA1},
	crypto.SHA224: {pkcs11.CKM_SHA224, pkcs11.CKG_MGF1_SHA224},
	crypto.SHA256: {pkcs11.CKM_SHA256, pkcs11.CKG_MGF1_SHA256},
	crypto.SHA384: {pkcs11.CKM_SHA384, pkcs11.CKG_MGF1_SHA384},
	crypto.SHA512: {pkcs11.CKM_SHA512, pkcs11.CKG_MGF1_SHA512},
}

// decrypt decrypts with an RSA key.
//
// A token may list raw RSA and yet fail to decrypt with it, as Kryoptic does, so OAEP is left to the token if it
// accepts the parameters. PKCS #1 v1.5 is left to it only if raw RSA fails, because a token may return random bytes
// instead of reporting invalid padding.
func (s *session) decrypt(h keyHandle, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	const op = "decrypt"
	public, ok := h.key.object.Public.(*rsa.PublicKey)
	if !ok {
		return nil, s.fail(op, hsm.ErrBadInput, "this type of decryption requires an RSA key")
	}
	oaep := o.Scheme == hsm.OAEP && hashAvailable(o.Hash)
	pkcs1 := o.Scheme == hsm.PKCS1v15 && o.Hash == 0
	if !oaep && !pkcs1 {
		return nil, s.fail(op, hsm.ErrBadInput,
			"RSA decryption requires scheme pkcs1v15 without a hash, or oaep with a hash")
	}
	// An RSA ciphertext must be as long as the modulus N and, as a big-endian number, less than N.
	if len(ciphertext) != public.Size() || bytes.Compare(ciphertext, public.N.Bytes()) >= 0 {
		return nil, s.fail(op, hsm.ErrDecryption, "")
	}

	hasRawRSA := s.hasMechanism(pkcs11.CKM_RSA_X_509)
	// SoftHSM 2.6 has OAEP only with SHA-1, and accepts a label but ignores it.
	mayIgnoreLabel := o.Hash == crypto.SHA1 && len(o.Label) > 0
	if !hasRawRSA || (oaep && !mayIgnoreLabel) {
		err := s.startPaddedDecryption(op, h, o)
		if err == nil {
			return s.finishPaddedDecryption(op, ciphertext)
		}
		if !hasRawRSA || isGone(err) {
			return nil, err
		}
	}
	message, err := s.decryptRaw(op, h, ciphertext, o)
	if !pkcs1 || !isCode(err, pkcs11.CKR_GENERAL_ERROR, pkcs11.CKR_MECHANISM_INVALID) {
		return message, err
	}
	if err := s.startPaddedDecryption(op, h, o); err != nil {
		return nil, err
	}
	return s.finishPaddedDecryption(op, ciphertext)
}

// decryptRaw decrypts with raw RSA, and removes the padding. ciphertext must be as long as the modulus.
func (s *session) decryptRaw(op string, h keyHandle, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error) {
	raw, err := s.callDecrypt(h, mechanism(pkcs11.CKM_RSA_X_509, nil), ciphertext)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(raw)
	if len(raw) > len(ciphertext) {
		return nil, s.fail(op, hsm.ErrUnsupported, "the token's response is longer than the RSA modulus")
	}
	padded := make([]byte, len(ciphertext)) // a token may leave out leading zeros
	defer secret.Wipe(padded)
	copy(padded[len(padded)-len(raw):], raw)
	var message []byte
	var ok bool
	if o.Scheme == hsm.OAEP {
		message, ok = rsapad.OpenOAEP(padded, o.Hash, o.Label)
	} else {
		message, ok = rsapad.OpenPKCS1(padded)
	}
	if !ok {
		return nil, s.fail(op, hsm.ErrDecryption, "")
	}
	return bytes.Clone(message), nil // message points into padded, which is about to be wiped
}

// callDecrypt calls C_DecryptInit and C_Decrypt.
func (s *session) callDecrypt(h keyHandle, m []*pkcs11.Mechanism, ciphertext []byte) ([]byte, error) {
	if err := s.module.DecryptInit(s.handle, m, h.handle); err != nil {
		return nil, err
	}
	return s.module.Decrypt(s.handle, ciphertext)
}

// startPaddedDecryption calls C_DecryptInit with a mechanism in which the token checks and removes the padding.
func (s *session) startPaddedDecryption(op string, h keyHandle, o hsm.DecryptOptions) error {
	m := mechanism(pkcs11.CKM_RSA_PKCS, nil)
	if o.Scheme == hsm.OAEP {
		ids, known := hashMechanisms[o.Hash]
		if !known {
			return s.fail(op, hsm.ErrUnsupported, "the token does not support OAEP decryption with this hash")
		}
		m = mechanism(pkcs11.CKM_RSA_PKCS_OAEP,
			pkcs11.NewOAEPParams(ids.hash, ids.mgf, pkcs11.CKZ_DATA_SPECIFIED, o.Label))
	}
	return s.module.DecryptInit(s.handle, m, h.handle)
}

// finishPaddedDecryption calls C_Decrypt after startPaddedDecryption.
func (s *session) finishPaddedDecryption(op string, ciphertext []byte) ([]byte, error) {
	message, err := s.module.Decrypt(s.handle, ciphertext)
	// Tokens report invalid padding with many codes, and SoftHSM as a general error. They must all look alike, or
	// they could reveal what is wrong with the padding.
	invalidPadding := isCode(err, pkcs11.CKR_GENERAL_ERROR, pkcs11.CKR_FUNCTION_FAILED, pkcs11.CKR_DATA_INVALID,
		pkcs11.CKR_DATA_LEN_RANGE, pkcs11.CKR_ENCRYPTED_DATA_INVALID, pkcs11.CKR_ENCRYPTED_DATA_LEN_RANGE)
	if invalidPadding || s.isRejectedInput(err) {
		return nil, s.fail(op, hsm.ErrDecryption, "")
	}
	return message, err
}
