package certs

import (
	"crypto/x509"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// maxSlowLinks limits the links that a verifier checks on the generic curves (Brainpool, secp256k1 and P-192), where
// one check can take tens of milliseconds. The limit suffices for an ordinary chain: if its CAs have distinct names, it
// has one link for each certificate.
const maxSlowLinks = 32

var errTooManyLinks = fmt.Errorf("too many certificates: more than %d signatures on Brainpool curves, secp256k1 or "+
	"P-192 would have to be checked: pass only the certificates of one chain", maxSlowLinks)

// verifier checks which certificate has issued which. It caches the results, because the search for a chain
// visits each link many times. The zero value is ready to use.
type verifier struct {
	results   map[link]linkResult
	slowLinks int // the number of checks on generic curves, including those rejected because of the limit
}

// A link pairs a certificate with the subject and the key, both in DER, of a possible issuer.
type link struct {
	child        *x509.Certificate
	subject, key string
}

type linkResult struct {
	issued       bool  // the names match, and the signature is valid or uses an unsupported algorithm
	signatureErr error // from CheckSignature
}

// isExhausted reports whether the verifier has rejected a link without checking it.
func (v *verifier) isExhausted() bool { return v.slowLinks > maxSlowLinks }

func (v *verifier) isSelfSigned(c *x509.Certificate) bool { return v.issued(c, c) }

func (v *verifier) issued(issuer, c *x509.Certificate) bool {
	return issuerNameMatches(c, issuer) && v.checkLink(issuer, c).issued
}

// checkLink verifies c's signature with issuer's key, or returns the cached result. Once the verifier is
// exhausted, it rejects every link that is not cached.
func (v *verifier) checkLink(issuer, c *x509.Certificate) linkResult {
	l := link{c, string(issuer.RawSubject), string(issuer.RawSubjectPublicKeyInfo)}
	if result, ok := v.results[l]; ok {
		return result
	}
	if keytype.FromPublicKey(issuer.PublicKey).Generic {
		v.slowLinks++
	}
	if v.isExhausted() {
		return linkResult{signatureErr: errTooManyLinks}
	}
	if v.results == nil {
		v.results = map[link]linkResult{}
	}
	err := CheckSignature(c.Raw, issuer.PublicKey)
	mayBeValid := err == nil || errors.Is(err, ErrUnsupportedAlgorithm)
	// mayFollow is the check that ParseChain applies. Requiring it too ensures that a built chain can be parsed again.
	v.results[l] = linkResult{issued: mayBeValid && mayFollow(issuer, c), signatureErr: err}
	return v.results[l]
}
