package certs

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
)

// maxWarningPeriod limits how long before its expiry a certificate causes a warning.
const maxWarningPeriod = 90 * 24 * time.Hour

// Chain is a certificate chain. The leaf comes first, and each further certificate is the issuer of the previous one.
type Chain []*x509.Certificate

// ParseChain parses a chain, and checks that it is in order and that its leaf certifies public, a
// SubjectPublicKeyInfo in DER. It does not check whether the chain is trusted or currently valid.
func ParseChain(public []byte, der [][]byte) (Chain, error) {
	var chain Chain
	for i, certDER := range der {
		c, err := ParseCertificate(certDER)
		switch {
		case err != nil:
			return nil, fmt.Errorf("certificate %d: %w", i+1, err)
		case i == 0 && !bytes.Equal(c.RawSubjectPublicKeyInfo, public):
			return nil, fmt.Errorf("the certificate of %s is for another key", QuotedSubject(c))
		case i > 0 && !mayFollow(c, chain[i-1]):
			return nil, fmt.Errorf("certificate %d (%s) is not the issuer of the one before it: "+
				"put the leaf certificate first, then each issuer in order", i+1, QuotedSubject(c))
		}
		chain = append(chain, c)
	}
	return chain, nil
}

// mayFollow reports whether issuer may follow c in a stored chain. If crypto/x509 rejects the signature algorithm
// as unsupported or insecure, matching names suffice. Stored chains rely on this rule, so it must not get stricter.
func mayFollow(issuer, c *x509.Certificate) bool {
	if !issuerNameMatches(c, issuer) {
		return false
	}
	err := issuer.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature)
	return err == nil || errors.Is(err, x509.ErrUnsupportedAlgorithm) ||
		errors.As(err, new(x509.InsecureAlgorithmError))
}

func issuerNameMatches(c, issuer *x509.Certificate) bool {
	return bytes.Equal(issuer.RawSubject, c.RawIssuer) || issuer.Subject.String() == c.Issuer.String()
}

// ErrMLDSA means that an ML-DSA key was to sign an X.509 object, which this program does not support.
var ErrMLDSA = errors.New("ML-DSA keys are not supported for signing certificates, certificate requests or CRLs: " +
	"use an RSA, ECDSA or Ed25519 key")

// QuotedSubject returns a certificate's subject, quoted and truncated for use in a message.
func QuotedSubject(c *x509.Certificate) string { return fmt.Sprintf("%.200q", c.Subject.String()) }

// Describe returns [QuotedSubject] followed by [Details].
func Describe(c *x509.Certificate) string { return QuotedSubject(c) + " " + Details(c) }

// Details formats the serial number and expiry date, which distinguish certificates with the same subject.
func Details(c *x509.Certificate) string {
	return fmt.Sprintf("(serial %.60s, until %s)",
		fmt.Sprintf("%#x", c.SerialNumber), c.NotAfter.UTC().Format(time.DateOnly))
}

// DER returns the original encoding of each certificate.
func (chain Chain) DER() [][]byte {
	der := make([][]byte, len(chain))
	for i, c := range chain {
		der[i] = c.Raw
	}
	return der
}

// Expiry returns the earliest expiry time in the chain, and the earliest time at which a warning is due.
// A certificate causes a warning during the last sixth of its lifetime, since automatic renewal usually
// happens after two thirds, but at most 90 days before it expires.
func (chain Chain) Expiry() (expires, warnFrom time.Time) {
	for i, c := range chain {
		from := c.NotAfter.Add(-min(max(0, c.NotAfter.Sub(c.NotBefore))/6, maxWarningPeriod))
		if i == 0 || c.NotAfter.Before(expires) {
			expires = c.NotAfter
		}
		if i == 0 || from.Before(warnFrom) {
			warnFrom = from
		}
	}
	return expires, warnFrom
}

// TLSCertificate combines key and its chain into a [tls.Certificate], after checking that they match.
func TLSCertificate(key crypto.Signer, der [][]byte) (tls.Certificate, error) {
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return tls.Certificate{}, err
	}
	chain, err := ParseChain(public, der)
	if err != nil {
		return tls.Certificate{}, err
	}
	if len(chain) == 0 {
		return tls.Certificate{}, cause.NoCertificateStored.New("the key has no certificate")
	}
	return tls.Certificate{Certificate: der, PrivateKey: key, Leaf: chain[0]}, nil
}
