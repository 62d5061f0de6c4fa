package cvc

import (
	"crypto"
	"crypto/elliptic"
	"crypto/sha256"
	"encoding/asn1"
	"fmt"
	"math/big"
)

// Template has the fields of a certificate or request.
type Template struct {
	Authority string // up to MaxReference printable characters
	Holder    string
	Public    crypto.PublicKey // *rsa.PublicKey or *ecdsa.PublicKey
	// Role is zero for a request. With a role, the certificate is valid from 2020 to 2099, and
	// only that of a root has the parameters of the curve.
	Role Role
}

// Signer signs a SHA-256 digest, RSA with PKCS#1 v1.5, ECDSA as r || s; see [Plain].
type Signer func(digest []byte) ([]byte, error)

// Certificate returns the certificate (tag 7F21), signed.
func (t Template) Certificate(sign Signer) ([]byte, error) {
	key, err := marshalPublic(t.Public, t.Role == 0 || t.Role == RoleRoot)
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
	if t.Role != 0 {
		body = Append(body, tagAuthorisation, t.Role.marshalAuthorisation())
		body = Append(body, tagEffective, []byte{2, 0, 0, 1, 0, 1})
		body = Append(body, tagExpires, []byte{9, 9, 1, 2, 3, 1})
	}
	body = Append(nil, tagBody, body)
	return signElement(tagCertificate, body, body, sign)
}

// Request returns an authenticated request (tag 67): the certificate that the key signed
// for itself, with an outer signature by vouch, whose reference is voucher.
func (t Template) Request(sign Signer, outerAuthority string, signOuter Signer) ([]byte, error) {
	inner, err := t.Certificate(sign)
	if err != nil {
		return nil, err
	}
	if _, err := parseReference([]byte(outerAuthority)); err != nil {
		return nil, err
	}
	content := Append(inner, tagAuthority, []byte(outerAuthority))
	return signElement(tagRequest, content, content, signOuter)
}

func signElement(tag uint32, content, over []byte, sign Signer) ([]byte, error) {
	digest := sha256.Sum256(over)
	signature, err := sign(digest[:])
	if err != nil {
		return nil, fmt.Errorf("cvc: sign: %w", err)
	}
	return Append(nil, tag, content, Append(nil, tagSignature, signature)), nil
}

// Plain turns an ECDSA signature in ASN.1 DER into r || s, each as long as the
// curve's field.
func Plain(curve elliptic.Curve, der []byte) ([]byte, error) {
	var signature struct{ R, S *big.Int }
	rest, err := asn1.Unmarshal(der, &signature)
	size := (curve.Params().BitSize + 7) / 8
	if err != nil || len(rest) > 0 || signature.R.Sign() <= 0 || signature.S.Sign() <= 0 ||
		signature.R.BitLen() > 8*size || signature.S.BitLen() > 8*size {
		return nil, fmt.Errorf("%w: not an ECDSA signature", ErrMalformed)
	}
	out := make([]byte, 2*size)
	signature.R.FillBytes(out[:size])
	signature.S.FillBytes(out[size:])
	return out, nil
}
