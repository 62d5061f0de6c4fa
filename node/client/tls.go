package client

import (
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"fmt"
	"math/big"
	"time"
)

// Fingerprint is the SHA-256 of a public key's DER SubjectPublicKeyInfo.
type Fingerprint [32]byte

func (f Fingerprint) String() string { return hex.EncodeToString(f[:]) }

// KeyFingerprint returns the fingerprint of a public key.
func KeyFingerprint(public crypto.PublicKey) (Fingerprint, error) {
	der, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		return Fingerprint{}, fmt.Errorf("client: cannot compute the key's fingerprint: %w", err)
	}
	return sha256.Sum256(der), nil
}

// ParseFingerprint parses a fingerprint of 64 hexadecimal digits.
func ParseFingerprint(text string) (Fingerprint, error) {
	var f Fingerprint
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(f) {
		return f, fmt.Errorf("client: fingerprint %.80q must be 64 hexadecimal digits", text)
	}
	copy(f[:], raw)
	return f, nil
}

// parsePins parses the fingerprints of the members' node keys into the set of server keys that a client trusts.
func parsePins(members []string) (map[Fingerprint]bool, error) {
	pins := map[Fingerprint]bool{}
	for _, text := range members {
		f, err := ParseFingerprint(text)
		if err != nil {
			return nil, err
		}
		pins[f] = true
	}
	return pins, nil
}

// PinError means that a server presented a key that is not among the client's trusted (pinned) keys.
type PinError struct {
	Address     string
	Fingerprint Fingerprint
}

func (e *PinError) Error() string {
	return fmt.Sprintf("client: %s presented the key %s, which does not belong to a known cluster member",
		e.Address, e.Fingerprint)
}

func (c *Client) pinned(f Fingerprint) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.trustedKeys[f]
}

// certificateFor creates a client certificate for key. Only the public key identifies the caller, and the handshake
// proves possession of it. The other fields exist because TLS requires a certificate. Nodes do not verify the
// certificate's signature, so for a key in ssh-agent a dummy key signs instead, which saves a prompt.
func certificateFor(key crypto.Signer) (*tls.Certificate, error) {
	issuer := key
	if _, inAgent := key.(*SSHAgentKey); inAgent {
		issuer = ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: "keycustodian client"},
		NotBefore:    time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC),
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC), // RFC 5280, 4.1.2.5: no expiry
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), issuer)
	if err != nil {
		return nil, fmt.Errorf("client: cannot create the TLS client certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, nil
}
