package transport

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"time"
)

// An Identity is the key pair of a node or client, together with the self-signed certificate that
// presents its public key in TLS handshakes. It is immutable and safe for concurrent use.
type Identity struct {
	certificate tls.Certificate
	fingerprint Fingerprint
}

// NewIdentity creates a self-signed certificate for key, which must be an Ed25519 or ECDSA P-256
// key. Peers check only the public key, so the certificate need not be stored: a new one can be
// created at every start.
func NewIdentity(key crypto.Signer) (*Identity, error) {
	switch publicKey := key.Public().(type) {
	case ed25519.PublicKey:
	case *ecdsa.PublicKey:
		if publicKey.Curve != elliptic.P256() {
			return nil, errors.New("transport: identity: an ECDSA key must use the curve P-256")
		}
	default:
		return nil, fmt.Errorf("transport: identity: key must be Ed25519 or ECDSA P-256, got %T", publicKey)
	}
	fingerprint, err := FingerprintOf(key.Public())
	if err != nil {
		return nil, err
	}

	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		// The name helps people who inspect the certificate. Peers ignore it.
		Subject: pkix.Name{CommonName: "keycustodian " + fingerprint.String()[:16]},
		// The dates are fixed, so that the certificate does not depend on the clock. This value
		// of NotAfter means "no expiry" (RFC 5280, section 4.1.2.5).
		NotBefore:   time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC),
		NotAfter:    time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("transport: identity: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("transport: identity: %w", err)
	}
	return &Identity{
		certificate: tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf},
		fingerprint: fingerprint,
	}, nil
}

// An identityPair holds the keys of a [Server]. There are two while the node key is being rotated,
// because some members then know only the old key and some only the new one.
type identityPair struct {
	current   *Identity
	alternate *Identity // nil except during a key rotation
}

// forServerName returns the identity that a caller requested through the TLS server name (see
// [Fingerprint.serverName]). It returns the current identity unless name selects the alternate.
func (p *identityPair) forServerName(name string) *Identity {
	if p.alternate != nil && name == p.alternate.fingerprint.serverName() {
		return p.alternate
	}
	return p.current
}

// Fingerprint returns the fingerprint of the identity's public key.
func (i *Identity) Fingerprint() Fingerprint { return i.fingerprint }

// Certificate returns the certificate and its private key, for callers that build their own TLS
// configuration, such as API clients.
func (i *Identity) Certificate() tls.Certificate { return i.certificate }
