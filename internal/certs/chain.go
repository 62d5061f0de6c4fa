package certs

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/internal/publickey"
)

// longestNotice is the longest time before a certificate's end in which it causes a warning.
const longestNotice = 90 * 24 * time.Hour

// Chain is the certificate of a key, followed by the issuer of each.
type Chain []*x509.Certificate

// Parse reads a chain, and checks that it is in order and for this key, a DER SubjectPublicKeyInfo.
// It does not ask whether anybody trusts the chain, or whether it is valid now.
func Parse(public []byte, der [][]byte) (Chain, error) {
	var chain Chain
	for i, one := range der {
		c, err := publickey.ParseCertificate(one)
		switch {
		case err != nil:
			return nil, fmt.Errorf("certificate %d: %w", i+1, err)
		case i == 0 && !bytes.Equal(c.RawSubjectPublicKeyInfo, public):
			return nil, fmt.Errorf("the certificate of %s is for another key", Name(c))
		case i > 0 && !issued(c, chain[i-1]):
			return nil, fmt.Errorf("certificate %d, of %s, has not issued the one before it", i+1, Name(c))
		}
		chain = append(chain, c)
	}
	return chain, nil
}

// Order finds the chain of a key among certificates in any order, and returns the others too. If
// several are for the key, it takes the first.
func Order(public []byte, all []*x509.Certificate) (chain Chain, others []*x509.Certificate, err error) {
	fits := func(c *x509.Certificate) bool { return bytes.Equal(c.RawSubjectPublicKeyInfo, public) }
	others = slices.Clone(all)
	for at := slices.IndexFunc(others, fits); at >= 0; {
		last := others[at]
		chain, others = append(chain, last), slices.DeleteFunc(others, last.Equal)
		if issued(last, last) {
			break
		}
		at = slices.IndexFunc(others, func(c *x509.Certificate) bool { return issued(c, last) })
	}
	switch {
	case len(chain) > 0:
		return chain, others, nil
	case len(all) == 1:
		return nil, nil, fmt.Errorf("the certificate of %s is for another key", Name(all[0]))
	}
	return nil, nil, fmt.Errorf("none of the %d certificates is for this key", len(all))
}

// Continues reports whether a certificate has issued the last one of a chain, which is no root.
func Continues(chain Chain, c *x509.Certificate) bool {
	last := chain[len(chain)-1]
	return issued(c, last) && !issued(last, last)
}

// issued reports whether a certificate has signed another one. Under an algorithm that Go does not
// verify, the names decide.
func issued(issuer, c *x509.Certificate) bool {
	if !bytes.Equal(issuer.RawSubject, c.RawIssuer) && issuer.Subject.String() != c.Issuer.String() {
		return false
	}
	err := issuer.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature)
	return err == nil || errors.Is(err, x509.ErrUnsupportedAlgorithm) || errors.As(err, new(x509.InsecureAlgorithmError))
}

// ErrMLDSA is the refusal of what crypto/x509 cannot write.
var ErrMLDSA = errors.New("ML-DSA keys sign no requests, certificates and CRLs here")

// Name returns a certificate's subject for a message.
func Name(c *x509.Certificate) string { return fmt.Sprintf("%.200q", c.Subject.String()) }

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
func (chain Chain) Expiry() (expires, notice time.Time) {
	for i, c := range chain {
		from := c.NotAfter.Add(-min(max(0, c.NotAfter.Sub(c.NotBefore))/6, longestNotice))
		if i == 0 || c.NotAfter.Before(expires) {
			expires = c.NotAfter
		}
		if i == 0 || from.Before(notice) {
			notice = from
		}
	}
	return expires, notice
}

// TLS returns a key with its chain, after it has checked that they belong together.
func TLS(key crypto.Signer, der [][]byte) (tls.Certificate, error) {
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		return tls.Certificate{}, err
	}
	chain, err := Parse(public, der)
	if err != nil {
		return tls.Certificate{}, err
	}
	if len(chain) == 0 {
		return tls.Certificate{}, errors.New("there is no certificate")
	}
	return tls.Certificate{Certificate: der, PrivateKey: key, Leaf: chain[0]}, nil
}
