// Package cvc reads and writes the card verifiable certificates and certificate requests of BSI TR-03110,
// as a SmartCard-HSM uses them. It also implements BER-TLV, the tag-length-value encoding of these and of the card's
// commands. It does not communicate with a card. It is for the card driver, its emulator and the code that
// verifies attestations. Its API may change in any release.
//
// When a card generates a key pair, it responds with an authenticated request: a certificate request that is signed
// by the new key and carries an outer signature by the card's own key. This package also calls it a statement.
//
// Start with [ParseRequest] for such a response, or with [Parse] for a file on the card. [Template] encodes
// certificates and requests. [CheckStatement] verifies that a card signed its response, and [Root.Verify] also
// verifies that a vendor certified the card.
//
// A parsed public key either lies on a supported curve and has that curve's domain parameters, or is an RSA key of
// 1024 to 4096 bits. [Certificate.Check] verifies a signature over exactly the bytes that were parsed. Only
// [Root.Verify] authenticates the signer. Revocation is not checked, nor are validity dates, because a statement has
// no timestamp. Lengths need not be minimal, because cards write longer ones. All functions and methods are safe for
// concurrent use.
//
//	request, err := cvc.ParseRequest(response)
//	err = request.Check(request.Public) // checks that the new key signed the request
package cvc

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/big"
)

// Tags of TR-03110, part 3, appendix C.
const (
	tagRequest       = 0x67   // an authenticated request
	tagCertificate   = 0x7F21 // a certificate
	tagBody          = 0x7F4E // the signed part of both
	tagProfile       = 0x5F29
	tagAuthority     = 0x42
	tagPublicKey     = 0x7F49
	tagHolder        = 0x5F20
	tagAuthorisation = 0x7F4C // the certificate holder authorisation template
	tagRole          = 0x53   // nested in tagAuthorisation
	tagEffective     = 0x5F25
	tagExpires       = 0x5F24
	tagSignature     = 0x5F37
)

// MaxReference is the maximum length in bytes of a reference, which is the name of an authority (issuer) or
// a holder (subject). TR-03110 allows 16 bytes, but some SmartCard-HSMs have longer holder references.
const MaxReference = 20

var (
	// ErrMalformed means that the encoding is invalid, or that the components of a key are inconsistent.
	ErrMalformed = errors.New("cvc: malformed")
	// ErrUnsupported means that a key's algorithm, curve or size is not supported.
	ErrUnsupported = errors.New("cvc: not supported")
	// ErrSignature means that a signature is invalid.
	ErrSignature = errors.New("cvc: the signature does not verify")
	// ErrNotAttested means that a request has no outer signature, or names a signer other than the card.
	ErrNotAttested = errors.New("cvc: the key is not attested by this card")
	// ErrUntrusted means that a card's certificates do not form a valid chain to the root.
	ErrUntrusted = errors.New("cvc: the root does not certify this card")
)

// Certificate is a parsed certificate or request.
type Certificate struct {
	Authority string // the issuer: a country code, a name and a 5-character sequence number
	Holder    string // the owner of the key, in the same form
	// Public is an *rsa.PublicKey or *ecdsa.PublicKey. It is nil if the certificate omits the curve
	// parameters, as certificates below the root do. [ParseRequest] always sets it.
	Public crypto.PublicKey

	body      []byte // the signed bytes
	signature []byte
	key       []byte // the contents of tagPublicKey
	role      Role
}

// Parse parses the certificate (tag 7F21) or authenticated request (tag 67) at the start of data.
// It also returns the rest of data, because a card may store several of them in one file. The
// Certificate does not alias data.
//
// Parse verifies no signatures, and ignores the outer signature that a device adds to a request.
func Parse(data []byte) (*Certificate, []byte, error) {
	element, rest, err := Take(data)
	if err != nil {
		return nil, nil, err
	}
	if element.Tag == tagRequest {
		if element, _, err = Take(element.Value); err != nil {
			return nil, nil, err
		}
	}
	if element.Tag != tagCertificate {
		return nil, nil, fmt.Errorf("%w: expected a certificate or request, found tag %X", ErrMalformed, element.Tag)
	}

	c, err := parseCertificate(element.Value)
	if err == nil && !omitsCurve(c.key) {
		c.Public, err = ParsePublic(c.key)
	}
	if err != nil {
		return nil, rest, err
	}
	return c, rest, nil
}

// ParseCertificate is like [Parse], but rejects an authenticated request.
func ParseCertificate(data []byte) (*Certificate, []byte, error) {
	if element, _, err := Take(data); err == nil && element.Tag != tagCertificate {
		return nil, nil, fmt.Errorf("%w: expected a certificate, found tag %X", ErrMalformed, element.Tag)
	}
	return Parse(data)
}

// ParseRequest parses a request with an outer signature (tag 67) or without one (tag 7F21). Unlike
// [Parse], it rejects trailing data and a public key that omits its curve.
func ParseRequest(data []byte) (*Certificate, error) {
	c, rest, err := Parse(data)
	switch {
	case err != nil:
		return nil, err
	case len(rest) > 0:
		return nil, fmt.Errorf("%w: %d unexpected bytes after the certificate request", ErrMalformed, len(rest))
	case c.Public == nil:
		return nil, fmt.Errorf("%w: the certificate request does not specify its key's curve", ErrMalformed)
	}
	return c, nil
}

// parseCertificate reads the contents of a certificate, and leaves Public nil.
func parseCertificate(value []byte) (*Certificate, error) {
	parts, err := Split(value)
	if err != nil {
		return nil, err
	}
	if len(parts) != 2 || parts[0].Tag != tagBody || parts[1].Tag != tagSignature {
		return nil, fmt.Errorf("%w: a certificate must consist of a body and a signature", ErrMalformed)
	}
	fields, err := Split(parts[0].Value)
	if err != nil {
		return nil, err
	}

	c := &Certificate{body: clone(parts[0].Whole), signature: clone(parts[1].Value)}
	if _, found := Find(fields, tagPublicKey); !found {
		return nil, fmt.Errorf("%w: the certificate has no public key", ErrMalformed)
	}
	for _, f := range fields {
		switch f.Tag {
		case tagAuthority:
			c.Authority, err = parseReference(f.Value)
		case tagHolder:
			c.Holder, err = parseReference(f.Value)
		case tagPublicKey:
			c.key = clone(f.Value)
		case tagAuthorisation:
			c.role = parseRole(f.Value)
		default: // dates and extensions are covered by the signature, but are not parsed
		}
		if err != nil {
			return nil, err
		}
	}
	return c, nil
}

// parseReference validates the name of an authority or holder, and returns it as a string.
func parseReference(b []byte) (string, error) {
	if len(b) > MaxReference {
		return "", fmt.Errorf("%w: an issuer or holder name of %d bytes exceeds the limit of %d",
			ErrMalformed, len(b), MaxReference)
	}
	for _, c := range b {
		if c < ' ' || c > '~' {
			return "", fmt.Errorf("%w: an issuer or holder name contains unprintable characters", ErrMalformed)
		}
	}
	return string(b), nil
}

// Check verifies the certificate's signature with public, and returns [ErrSignature] if it is invalid.
// Passing the certificate's own key proves that the requester possesses the private key. The signature
// must use SHA-256 with ECDSA or with RSA PKCS #1 v1.5.
func (c *Certificate) Check(public crypto.PublicKey) error {
	digest := sha256.Sum256(c.body)
	switch p := public.(type) {
	case *rsa.PublicKey:
		if rsa.VerifyPKCS1v15(p, crypto.SHA256, digest[:], c.signature) == nil {
			return nil
		}
	case *ecdsa.PublicKey:
		half := len(c.signature) / 2 // the signature is r || s
		r, s := new(big.Int).SetBytes(c.signature[:half]), new(big.Int).SetBytes(c.signature[half:])
		if len(c.signature)%2 == 0 && ecdsa.Verify(p, digest[:], r, s) {
			return nil
		}
	}
	return ErrSignature
}

func clone(b []byte) []byte { return append([]byte{}, b...) }
