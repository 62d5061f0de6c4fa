package cause

// Causes that concern a key.
const (
	CertificateMissing Kind = "certificate_missing" // key: only an older version has a certificate
)
