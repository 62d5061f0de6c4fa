package cvc

import (
	"crypto"
	"crypto/elliptic"
	"crypto/sha256"
	"encoding/asn1"
	"fmt"
	"math/big"
)

// Template holds the fields from which a certificate or request is created.
type Template struct {
	Authority string           // the issuer, in up to MaxReference printable characters
	Holder    string           // the subject, in the same form
	Public    crypto.PublicKey // *rsa.PublicKey or *ecdsa.PublicKey
	// Role is zero for a request. A certificate with a role is valid from 2020 to 2099, and includes
	// the curve parameters only if the role is [RoleRoot].
	Role Role
}

// Signer signs a SHA-256 digest. It returns an RSA PKCS #1 v1.5 signature, or an ECDSA signature
// encoded as r || s (see [Plain]).
type Signer func(digest []byte) ([]byte, error)

// Certificate encodes the template as a certificate (tag 7F21) and signs it with sign.
func (t Template) Certificate(sign Signer) ([]byte, error) {
	withCurve := t.Role == 0 || t.Role == RoleRoot
	key, err := marshalPublic(t.Public, withCurve)
	if err != nil {
		return nil, err
	}
	for _, r := range []string{t.Authority, t.Holder} {
		if _, err := parseReference([]byte(r)); err != nil {
			return nil, err
		}
	}

	body := Append(nil, tagProfile, []byte{0})
	body = Append(body, tagAuthority, []byte(t.Authority))
	body = Append(body, tagPublicKey, key)
	body = Append(body, tagHolder, []byte(t.Holder))
	if t.Role != 0 { // a request has no role or dates
		body = Append(body, tagAuthorisation, t.Role.marshalAuthorisation())
		body = Append(body, tagEffective, []byte{2, 0, 0, 1, 0, 1}) // YYMMDD, one digit in each byte
		body = Append(body, tagExpires, []byte{9, 9, 1, 2, 3, 1})
	}
	body = Append(nil, tagBody, body)
	return signElement(tagCertificate, body, sign)
}

// Request returns an authenticated request (tag 67). The new key signs the inner request through sign.
// signOuter adds the outer signature, and outerAuthority is the reference of that signer.
func (t Template) Request(sign Signer, outerAuthority string, signOuter Signer) ([]byte, error) {
	inner, err := t.Certificate(sign)
	if err != nil {
		return nil, err
	}
	if _, err := parseReference([]byte(outerAuthority)); err != nil {
		return nil, err
	}
	content := Append(inner, tagAuthority, []byte(outerAuthority))
	return signElement(tagRequest, content, signOuter)
}

// signElement returns an element whose value is content followed by a signature over content.
func signElement(tag uint32, content []byte, sign Signer) ([]byte, error) {
	digest := sha256.Sum256(content)
	signature, err := sign(digest[:])
	if err != nil {
		return nil, fmt.Errorf("cvc: sign: %w", err)
	}
	return Append(nil, tag, content, Append(nil, tagSignature, signature)), nil
}

// Plain converts an ECDSA signature from ASN.1 DER to the plain format r || s, in which both numbers
// are padded to the curve's field size.
func Plain(curve elliptic.Curve, der []byte) ([]byte, error) {
	var signature struct{ R, S *big.Int }
	rest, err := asn1.Unmarshal(der, &signature)
	size := (curve.Params().BitSize + 7) / 8
	inRange := func(n *big.Int) bool { return n.Sign() > 0 && n.BitLen() <= 8*size }
	if err != nil || len(rest) > 0 || !inRange(signature.R) || !inRange(signature.S) {
		return nil, fmt.Errorf("%w: not an ECDSA signature", ErrMalformed)
	}
	out := make([]byte, 2*size)
	signature.R.FillBytes(out[:size])
	signature.S.FillBytes(out[size:])
	return out, nil
}
