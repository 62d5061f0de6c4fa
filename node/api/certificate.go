package api

import "time"

// CertificateSummary is what a list says of the certificate chain of a key version.
type CertificateSummary struct {
	// Digest differs between any two chains, so a program can keep a chain while this stays the same.
	Digest string `json:"digest"`
	// ExpiresAt is when the first of its certificates expires.
	ExpiresAt time.Time `json:"expires_at"`
}

// Certificate is the certificate chain of a key version.
type Certificate struct {
	// Key is the name.
	Key string `json:"key"`
	// Version is its number.
	Version uint32 `json:"version"`
	// Chain has the certificates in DER: that of the key, and then the issuer of each.
	Chain [][]byte `json:"chain"`
}

// KeyCertificateRequest stores or removes a certificate chain. This takes command version 9.
type KeyCertificateRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Chain has up to 10 certificates in DER, of 32 KiB in all: that of the key, and then the
	// issuer of each. An empty list removes the chain.
	Chain [][]byte `json:"chain"`
}
