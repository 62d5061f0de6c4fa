// Package cvc reads and writes the card verifiable certificates and certificate requests of BSI TR-03110,
// as a SmartCard-HSM uses them. It also has the BER-TLV in which they and the card's commands are encoded.
// It handles bytes only, and uses no card. It is for the card driver, its emulator and the code that
// verifies attestations. Its API may change in any release.
//
// Start with [ParseRequest] for the answer of a card that made a key pair, or with [Parse] for a
// card's file. [Template] writes certificates and requests. [CheckStatement] checks that a card
// signed its answer, and [Root.Verify] also that a vendor certified the card.
//
// Guaranteed: a public key that was read lies on a supported curve with exactly that
// curve's parameters, or is an RSA key of 1024 to 4096 bits. [Certificate.Check] verifies
// a signature over exactly the bytes that were read. Only [Root.Verify] establishes who
// signed. Validity dates and revocation are not checked. Everything may be called concurrently.
//
//	request, err := cvc.ParseRequest(answer)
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
	tagAuthorisation = 0x7F4C // the holder's authorization template
	tagRole          = 0x53   // in tagAuthorisation
	tagEffective     = 0x5F25
	tagExpires       = 0x5F24
	tagSignature     = 0x5F37
)

// MaxReference is the longest authority or holder reference, in bytes. TR-03110 allows 16, but
// some SmartCard-HSMs were made with longer holders.
const MaxReference = 20

var (
	// ErrMalformed means that the layout is not that of the format, or that the parts of a
	// key do not belong together.
	ErrMalformed = errors.New("cvc: malformed")
	// ErrUnsupported means that the key has another curve or size than this package reads.
	ErrUnsupported = errors.New("cvc: not supported")
	// ErrSignature means that a signature is wrong.
	ErrSignature = errors.New("cvc: the signature does not verify")
	// ErrNotAttested means that a request has no outer signature, or names another signer than the card.
	ErrNotAttested = errors.New("cvc: not a statement of this card")
	// ErrUntrusted means that the certificates of a card do not lead to the root.
	ErrUntrusted = errors.New("cvc: the root does not certify this card")
)

// Certificate is a parsed certificate or request.
type Certificate struct {
	Authority string // the issuer: country, name, 5 characters of number
	Holder    string // the owner of the key, in the same form
	// Public is *rsa.PublicKey or *ecdsa.PublicKey. It is nil if the certificate leaves out the
	// curve, as certificates below that of a root do. A request always has it.
	Public crypto.PublicKey

	body      []byte // the signed bytes
	signature []byte
	key       []byte // the contents of tagPublicKey
	role      Role
}

// Parse reads the certificate (tag 7F21) or authenticated request (tag 67) at the start of data,
// and returns it with the rest of data. A card may keep several in one file. The Certificate keeps
// no reference to data. Parse does not check the outer signature of a request, which the device
// that made the key adds.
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
		return nil, nil, fmt.Errorf("%w: tag %X is not that of a certificate or request", ErrMalformed, element.Tag)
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

// ParseCertificate is Parse for a certificate only.
func ParseCertificate(data []byte) (*Certificate, []byte, error) {
	if element, _, err := Take(data); err == nil && element.Tag != tagCertificate {
		return nil, nil, fmt.Errorf("%w: tag %X is not that of a certificate", ErrMalformed, element.Tag)
	}
	return Parse(data)
}

// ParseRequest is Parse for a request, which may lack the outer signature (tag 7F21). It has a
// public key, and nothing may follow it in data.
func ParseRequest(data []byte) (*Certificate, error) {
	c, rest, err := Parse(data)
	switch {
	case err != nil:
		return nil, err
	case len(rest) > 0:
		return nil, fmt.Errorf("%w: %d bytes after the request", ErrMalformed, len(rest))
	case c.Public == nil:
		return nil, fmt.Errorf("%w: a request without the curve of its key", ErrMalformed)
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
		return nil, fmt.Errorf("%w: not a body and a signature", ErrMalformed)
	}
	fields, err := Split(parts[0].Value)
	if err != nil {
		return nil, err
	}
	c := &Certificate{body: clone(parts[0].Whole), signature: clone(parts[1].Value)}
	if _, found := Find(fields, tagPublicKey); !found {
		return nil, fmt.Errorf("%w: no public key", ErrMalformed)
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
		default: // dates and extensions: covered by the signature, not read
		}
		if err != nil {
			return nil, err
		}
	}
	return c, nil
}

func parseReference(b []byte) (string, error) {
	if len(b) > MaxReference {
		return "", fmt.Errorf("%w: a reference of %d bytes, at most %d", ErrMalformed, len(b), MaxReference)
	}
	for _, c := range b {
		if c < ' ' || c > '~' {
			return "", fmt.Errorf("%w: a reference that is not printable", ErrMalformed)
		}
	}
	return string(b), nil
}

// Check verifies that public signed this certificate. With the certificate's own key it
// proves that the requester has the private half. Signatures are SHA-256 with ECDSA or
// with RSA PKCS#1 v1.5.
func (c *Certificate) Check(public crypto.PublicKey) error {
	digest := sha256.Sum256(c.body)
	switch p := public.(type) {
	case *rsa.PublicKey:
		if rsa.VerifyPKCS1v15(p, crypto.SHA256, digest[:], c.signature) == nil {
			return nil
		}
	case *ecdsa.PublicKey:
		half := len(c.signature) / 2
		r, s := new(big.Int).SetBytes(c.signature[:half]), new(big.Int).SetBytes(c.signature[half:])
		if len(c.signature)%2 == 0 && ecdsa.Verify(p, digest[:], r, s) {
			return nil
		}
	}
	return ErrSignature
}

func clone(b []byte) []byte { return append([]byte{}, b...) }
