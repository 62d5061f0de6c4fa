//go:build pkcs11

package pkcs11

import (
	"crypto/ecdsa"
	"encoding/asn1"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ecdh performs an ECDH key agreement between the key h and the peer's public point. It returns the
// X coordinate of the shared point, padded to the size of the curve's field. The token derives the secret
// as a session object, which is destroyed after it has been read.
func (s *session) ecdh(h keyHandle, peer []byte) ([]byte, error) {
	const op = "ECDH"
	public, ok := h.key.object.Public.(*ecdsa.PublicKey)
	if !ok {
		return nil, s.fail(op, hsm.ErrBadInput, "ECDH requires an ECDSA key")
	}
	// A token that accepts points outside the curve leaks its key (an invalid-curve attack).
	if _, err := keytype.ParsePoint(public.Curve, peer); err != nil {
		return nil, s.fail(op, hsm.ErrBadInput, "the peer's point is not on the key's curve")
	}

	size := (public.Curve.Params().BitSize + 7) / 8
	derive := func(point []byte) (pkcs11.ObjectHandle, error) {
		ecdh := mechanism(pkcs11.CKM_ECDH1_DERIVE, pkcs11.NewECDH1DeriveParams(pkcs11.CKD_NULL, nil, point))
		return s.module.DeriveKey(s.handle, ecdh, h.handle, []*pkcs11.Attribute{
			attribute(pkcs11.CKA_CLASS, pkcs11.CKO_SECRET_KEY),
			attribute(pkcs11.CKA_KEY_TYPE, pkcs11.CKK_GENERIC_SECRET),
			attribute(pkcs11.CKA_TOKEN, false), attribute(pkcs11.CKA_PRIVATE, s.loggedIn),
			attribute(pkcs11.CKA_SENSITIVE, false), attribute(pkcs11.CKA_EXTRACTABLE, true),
			attribute(pkcs11.CKA_VALUE_LEN, size),
		})
	}
	derived, err := derive(peer)
	if err != nil && resemblesDER(peer) {
		// The token may have misread the point. Its real DER encoding is unambiguous.
		der, _ := asn1.Marshal(peer) // cannot fail for a byte slice
		derived, err = derive(der)
	}
	if err != nil {
		return nil, err
	}

	values, err := s.getAttributes(derived, pkcs11.CKA_VALUE)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(values[0])
	if len(values[0]) > size {
		return nil, s.fail(op, hsm.ErrUnsupported, "the token's answer is longer than the field")
	}
	shared := make([]byte, size) // a token may leave out leading zeros
	copy(shared[size-len(values[0]):], values[0])
	return shared, s.module.DestroyObject(s.handle, derived)
}

// resemblesDER reports whether a valid uncompressed point could be mistaken for a DER OCTET STRING. Both start
// with 0x04, and in up to one point in 256 a matching DER length follows. SoftHSM2 misreads such points on
// P-192, P-224 and brainpoolP512r1.
func resemblesDER(point []byte) bool {
	const longForm = 0x81 // the length is in the next byte
	return int(point[1]) == len(point)-2 || (point[1] == longForm && int(point[2]) == len(point)-3)
}

// random returns n bytes from the token's random number generator.
func (t *token) random(n int) (out []byte, err error) {
	const op = "random"
	err = t.withLogin(op, readOnly, func(s *session) error {
		for len(out) < n {
			piece, err := s.module.GenerateRandom(s.handle, min(randomChunkSize, n-len(out)))
			if err != nil {
				return err
			}
			out = append(out, piece...)
		}
		return nil
	})
	return out, err
}
