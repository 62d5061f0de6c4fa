package certs

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"time"
)

// maxWarningPeriod is the longest time before a certificate's end in which it causes a warning.
const maxWarningPeriod = 90 * 24 * time.Hour

// Chain is the certificate of a key, followed by the issuer of each.
type Chain []*x509.Certificate

// ParseChain reads a chain, and checks that it is in order and for this key, a DER SubjectPublicKeyInfo.
// It does not ask whether anybody trusts the chain, or whether it is valid now.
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
			return nil, fmt.Errorf("certificate %d, of %s, has not issued the one before it", i+1, QuotedSubject(c))
		}
		chain = append(chain, c)
	}
	return chain, nil
}

// mayFollow reports whether an issuer may follow a certificate in a stored chain. Under an algorithm that
// crypto/x509 does not verify, the names decide. Chains were stored under this rule, so it cannot get stricter.
func mayFollow(issuer, c *x509.Certificate) bool {
	if !issuerNameMatches(c, issuer) {
		return false
	}
	err := issuer.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature)
	return err == nil || errors.Is(err, x509.ErrUnsupportedAlgorithm) || errors.As(err, new(x509.InsecureAlgorithmError))
}

func issuerNameMatches(c, issuer *x509.Certificate) bool {
	return bytes.Equal(issuer.RawSubject, c.RawIssuer) || issuer.Subject.String() == c.Issuer.String()
}

// ErrMLDSA is the refusal of what crypto/x509 cannot write.
var ErrMLDSA = errors.New("ML-DSA keys sign no requests, certificates and CRLs here")

// QuotedSubject returns a certificate's subject for a message.
func QuotedSubject(c *x509.Certificate) string { return fmt.Sprintf("%.200q", c.Subject.String()) }

// Describe is [QuotedSubject] with [Details].
func Describe(c *x509.Certificate) string { return QuotedSubject(c) + " " + Details(c) }

// Details returns what tells the certificates of one subject apart.
func Details(c *x509.Certificate) string {
	return fmt.Sprintf("(serial %.60s, until %s)",
		fmt.Sprintf("%#x", c.SerialNumber), c.NotAfter.UTC().Format(time.DateOnly))
}

// DER returns the certificates as they were signed.
func (chain Chain) DER() [][]byte {
	der := make([][]byte, len(chain))
	for i, c := range chain {
		der[i] = c.Raw
	}
	return der
}

// Expiry returns when the first certificate of a chain expires, and from when that is a warning: in the last
// sixth of a certificate's lifetime, since programs renew one after two thirds, but for 90 days at most.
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

// TLSCertificate returns a key with its chain, after it has checked that they belong together.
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
		return tls.Certificate{}, errors.New("there is no certificate")
	}
	return tls.Certificate{Certificate: der, PrivateKey: key, Leaf: chain[0]}, nil
}
