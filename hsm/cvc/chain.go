package cvc

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/fips140"
	"crypto/sha256"
	"fmt"
	"math/big"
	"slices"
	"strings"

	"github.com/ProtonMail/go-crypto/brainpool"
)

// A card proves that it is genuine with a certificate chain, which leads from the card's own (device) certificate
// through issuers to the vendor's root. In a certificate, Holder names the subject and Authority names the issuer.

// maxChain is the maximum number of certificates in a card's chain. The vendor's cards have two.
const maxChain = 8

// Role is the position of a certificate's holder in a chain. It is zero if the certificate specifies no role.
type Role byte

// The roles. A certificate encodes a role in the top two bits of a byte. Each constant is the value of those bits plus
// one, so that zero means none.
const (
	RoleDevice Role = 1
	RoleIssuer Role = 3
	RoleRoot   Role = 4
)

// oidAuthorisation is 1.3.6.1.4.1.24991.3.1.1, which identifies the authorisation template of SmartCard-HSMs.
const oidAuthorisation = "\x2B\x06\x01\x04\x01\x81\xC3\x1F\x03\x01\x01"

func (r Role) marshalAuthorisation() []byte {
	return Append(Append(nil, tagOID, []byte(oidAuthorisation)), tagRole, []byte{byte(r-1) << 6})
}

func parseRole(authorisation []byte) Role {
	fields, _ := Split(authorisation)
	if value, _ := Find(fields, tagRole); len(value) > 0 {
		return Role(value[0]>>6) + 1
	}
	return 0
}

// Root is a vendor's root certificate, which the caller trusts.
type Root struct {
	Name   string            // the holder reference
	SHA256 [sha256.Size]byte // the fingerprint of the certificate
	key    *ecdsa.PublicKey
}

// ParseRoot reads one self-signed certificate, and checks its signature.
func ParseRoot(data []byte) (*Root, error) {
	element, rest, err := Take(data)
	if err != nil || element.Tag != tagCertificate {
		return nil, fmt.Errorf("%w: the root must be a card verifiable certificate (starting with the bytes 7F21)",
			ErrMalformed)
	}
	c, err := parseCertificate(element.Value)
	switch {
	case err != nil:
		return nil, err
	case c.Authority != c.Holder:
		return nil, fmt.Errorf(
			"%w: %s is not a root: it was issued by %s; specify the vendor's self-signed root certificate",
			ErrMalformed, c.Holder, c.Authority)
	case len(bytes.TrimSpace(rest)) > 0:
		return nil, fmt.Errorf("%w: %d unexpected bytes after the root certificate", ErrMalformed, len(rest))
	}

	key, err := c.signingKey(nil)
	if err != nil {
		return nil, err
	}
	if err := c.Check(key); err != nil {
		return nil, fmt.Errorf(
			"%w (the root certificate's self-signature): obtain the root certificate from the vendor again", err)
	}
	return &Root{Name: c.Holder, SHA256: sha256.Sum256(element.Whole), key: key}, nil
}

// ForTests reports whether the root's name has the country code UT, which test roots use.
func (r *Root) ForTests() bool { return strings.HasPrefix(r.Name, "UT") }

// Verify checks statement, a card's attestation that it generated a key pair, as [CheckStatement] does. It also
// verifies that chain leads from the card to this root. Each certificate must be signed by the next one or, at the
// top, by the root. The first must certify a device, and the others must certify authorities. If the chain breaks
// these rules, the error wraps [ErrUntrusted]. Without the check of roles, the key of one card could certify any
// number of other cards.
//
// The chain must use ECDSA with SHA-256, on P-256, P-384, P-521, brainpoolP256r1, brainpoolP384r1 or brainpoolP512r1.
// Only the prime identifies a certificate's curve, and its other domain parameters are ignored.
func (r *Root) Verify(statement, chain []byte) (Statement, error) {
	path, err := parseChain(chain)
	if err != nil {
		return Statement{}, err
	}
	// path[0] is the card's certificate, and path[top] the first that names the root as its issuer.
	top := slices.IndexFunc(path, func(c *Certificate) bool { return c.Authority == r.Name })
	if top < 0 {
		return Statement{}, fmt.Errorf(
			"%w: the card's certificate chain leads to %s, but the root is %s: "+
				"check that you specified the root certificate of this card's vendor",
			ErrUntrusted, path[len(path)-1].Authority, r.Name)
	}

	// Walk down from the root. name and key belong to the issuer of c and, after the loop, to the card.
	name, key, issuers := r.Name, r.key, make([]string, top+1)
	for i, c := range slices.Backward(path[:top+1]) {
		switch {
		case c.Authority != name || c.Check(key) != nil:
			return Statement{}, fmt.Errorf(
				"%w: %s did not sign the certificate of %s, so the attestation cannot be trusted",
				ErrUntrusted, name, c.Holder)
		case i > 0 && c.role <= RoleDevice:
			return Statement{}, fmt.Errorf(
				"%w: %s may not issue certificates, so the attestation cannot be trusted", ErrUntrusted, c.Holder)
		case i == 0 && c.role != RoleDevice:
			return Statement{}, fmt.Errorf(
				"%w: %s is not certified as a device, so the attestation cannot be trusted", ErrUntrusted, c.Holder)
		}
		if key, err = c.signingKey(key.Curve); err != nil {
			return Statement{}, err
		}
		issuers[i] = name
		name = c.Holder
	}

	checked, err := checkStatement(statement, name, key)
	if err != nil {
		return checked, err
	}
	checked.Issuers = issuers
	return checked, nil
}

// parseChain parses file 2F02, in which a card stores its certificate chain. On success it returns at least one
// certificate. It skips certificate requests, with which the file begins on some cards, and trailing padding
// (00 or FF).
func parseChain(file []byte) ([]*Certificate, error) {
	var chain []*Certificate
	for len(file) > 0 && file[0] != 0 && file[0] != 0xFF {
		element, rest, err := Take(file)
		file = rest
		if element.Tag == tagRequest {
			continue
		}
		if err != nil || element.Tag != tagCertificate || len(chain) == maxChain {
			return nil, fmt.Errorf("%w: the card's chain must be a list of at most %d certificates",
				ErrMalformed, maxChain)
		}
		c, err := parseCertificate(element.Value)
		if err != nil {
			return nil, fmt.Errorf("%w, in the card's chain", err)
		}
		chain = append(chain, c)
	}
	// A device's name is its serial number followed by a sequence number.
	if len(chain) == 0 || len(chain[0].Holder) <= sequenceDigits {
		return nil, fmt.Errorf(
			"%w: the card's chain has no device certificate, so its attestations cannot be verified", ErrMalformed)
	}
	return chain, nil
}

// signingKey returns the public key of a certificate in a chain. If the certificate omits its curve, the key is on
// inherited, the issuer's curve. If inherited is nil too, signingKey selects the curve on which the point lies.
func (c *Certificate) signingKey(inherited elliptic.Curve) (*ecdsa.PublicKey, error) {
	fields, _ := Split(c.key)
	if oid, _ := Find(fields, tagOID); string(oid) != oidECDSA {
		return nil, fmt.Errorf(
			"%w: %s does not sign with ECDSA and SHA-256, so this program cannot verify its signatures",
			ErrUnsupported, c.Holder)
	}
	curves := []elliptic.Curve{elliptic.P256(), elliptic.P384(), elliptic.P521()}
	if !fips140.Enforced() { // in FIPS-only mode, crypto/ecdsa panics on Brainpool curves
		curves = append(curves, brainpool.P256r1(), brainpool.P384r1(), brainpool.P512r1())
	}

	point, _ := Find(fields, tagPoint)
	prime, explicit := Find(fields, tagPrime)
	if !explicit && inherited != nil {
		curves = []elliptic.Curve{inherited}
	}
	var names []string
	for _, curve := range curves {
		// A curve matches if the point lies on it (x is not nil) and it has the certificate's prime, if there is one.
		//lint:ignore SA1019 crypto/ecdsa has no other API for Brainpool curves
		x, y := elliptic.Unmarshal(curve, point)
		if x != nil && (!explicit || new(big.Int).SetBytes(prime).Cmp(curve.Params().P) == 0) {
			//lint:ignore SA1019 crypto/ecdsa has no other API for Brainpool curves
			return &ecdsa.PublicKey{Curve: curve, X: x, Y: y}, nil
		}
		names = append(names, curve.Params().Name)
	}
	return nil, fmt.Errorf("%w: the key of %s is not on curve %s",
		ErrUnsupported, c.Holder, strings.Join(names, " or "))
}
