package transport

import (
	"crypto"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"fmt"
)

// A Fingerprint is the SHA-256 hash of a public key in DER SubjectPublicKeyInfo form. This package
// identifies nodes and clients by their fingerprints, not by names or addresses.
type Fingerprint [32]byte

// FingerprintOf returns the fingerprint of a public key of any type that
// [x509.MarshalPKIXPublicKey] supports, such as ed25519.PublicKey or *ecdsa.PublicKey.
func FingerprintOf(publicKey crypto.PublicKey) (Fingerprint, error) {
	der, err := x509.MarshalPKIXPublicKey(publicKey)
	if err != nil {
		return Fingerprint{}, fmt.Errorf("transport: fingerprint: %w", err)
	}
	return sha256.Sum256(der), nil
}

// ParseFingerprint parses a fingerprint in the format of [Fingerprint.String]. It rejects
// upper-case digits, so each fingerprint has exactly one text form.
func ParseFingerprint(text string) (Fingerprint, error) {
	var f Fingerprint
	if len(text) != 2*len(f) {
		return f, fmt.Errorf("transport: invalid fingerprint: has %d characters, must have %d", len(text), 2*len(f))
	}
	raw, err := hex.DecodeString(text)
	if err != nil {
		return f, fmt.Errorf("transport: invalid fingerprint: %w", err)
	}
	copy(f[:], raw)
	if f.String() != text {
		return Fingerprint{}, fmt.Errorf("transport: invalid fingerprint: must be in lower case")
	}
	return f, nil
}

// String returns f as 64 lower-case hexadecimal digits.
func (f Fingerprint) String() string { return hex.EncodeToString(f[:]) }

// serverName returns the TLS server name (SNI) to send when dialling the holder of f. A node has
// two keys while its key is being rotated, and uses the name to present the one that the caller
// expects. The name is the first 32 of the 64 digits, which fits in a DNS label.
func (f Fingerprint) serverName() string { return f.String()[:32] }

// IsZero reports whether f is the zero value, which stands for no key.
func (f Fingerprint) IsZero() bool { return f == Fingerprint{} }

// PeerFingerprint returns the fingerprint of the key that the other end of a TLS connection
// presented. It returns false if there was no certificate, which is allowed for API clients.
// Possession of the key is proven only once the handshake is complete.
func PeerFingerprint(state tls.ConnectionState) (Fingerprint, bool) {
	if len(state.PeerCertificates) == 0 {
		return Fingerprint{}, false
	}
	return sha256.Sum256(state.PeerCertificates[0].RawSubjectPublicKeyInfo), true
}
