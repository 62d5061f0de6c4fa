package api

import "time"

// CertificateSummary summarises the certificate chain of a key version.
type CertificateSummary struct {
	// Digest identifies the chain, so a program can cache the chain until the digest changes.
	Digest string `json:"digest"`
	// ExpiresAt is the earliest expiry of any certificate in the chain.
	ExpiresAt time.Time `json:"expires_at"`
}

// Certificate is the certificate chain of a key version.
type Certificate struct {
	// Key is the name of the key.
	Key string `json:"key"`
	// Version is the version number.
	Version uint32 `json:"version"`
	// Chain contains the DER certificates. The key's own comes first, and each is followed by its issuer's.
	Chain [][]byte `json:"chain"`
}

// KeyCertificateRequest stores or removes a certificate chain.
type KeyCertificateRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Chain contains up to 10 DER certificates, of at most 32 KiB in total. The key's own comes first,
	// and each is followed by its issuer's. An empty list removes the chain.
	Chain [][]byte `json:"chain"`
}
