package api

import "time"

// MaxSignedBody is the maximum size in bytes of the body of a [KeySignedRequest], which can contain a long CRL.
const MaxSignedBody = 64 << 20

// KeySignedRequest submits a certificate or a certificate revocation list (CRL) for the records of the key that has
// signed it. It must have exactly one of Certificate and CRL.
type KeySignedRequest struct {
	// Key is NAME, for the newest version, or NAME@VERSION.
	Key string `json:"key"`
	// Certificate is in DER.
	Certificate []byte `json:"certificate,omitempty"`
	// CRL is in DER, and must have been signed within the last day. Its number must exceed that of the key's last CRL.
	// A hold that it omits is released, but no other revocation is ever removed.
	CRL []byte `json:"crl,omitempty"`
	// Revision is that of the Revocations from which the CRL was built. If they have changed, the code is "conflict".
	Revision uint64 `json:"revision,omitempty"`
}

// KeySignedResponse is the response to a [KeySignedRequest].
type KeySignedResponse struct {
	// Recorded is false if the cluster has not been upgraded to command version 15, and so keeps no records.
	Recorded bool `json:"recorded"`
}

// CAQuery requests a page of the records of a key.
type CAQuery struct {
	// Key is NAME, for the newest version, or NAME@VERSION. All versions of a key share the records.
	Key string `query:"key"`
	// Start is the Next of the previous page.
	Start string `query:"start"`
}

// IssuedCertificates is a page of the certificates that a key has issued.
type IssuedCertificates struct {
	Certificates []IssuedCertificate `json:"certificates"`
	// Next is the Start of the next page. It is omitted on the last page.
	Next string `json:"next,omitempty"`
}

// IssuedCertificate is the record of a certificate.
type IssuedCertificate struct {
	// Serial is the serial number, in hexadecimal with the prefix 0x.
	Serial string `json:"serial"`
	// Version is the version of the key that signed the certificate.
	Version uint32 `json:"version"`
	Subject string `json:"subject"`
	// Names has the common name, and the host names, IP addresses, mail addresses and URIs.
	Names     []string  `json:"names,omitempty"`
	ExpiresAt time.Time `json:"expires_at"`
	// Revoked is true if the key's CRLs list the certificate, and OnHold if that is temporary.
	Revoked bool `json:"revoked,omitempty"`
	OnHold  bool `json:"on_hold,omitempty"`
}

// Revocations is a page of the entries for a key's next CRL, with the other facts that are needed to build it.
type Revocations struct {
	// Known is false if the version may have revoked certificates that the cluster has not recorded. That applies to an
	// imported version, and to a key from before command version 15, until the version has signed a CRL here.
	Known bool `json:"known"`
	// Revision changes with the revocations and with each CRL.
	Revision uint64 `json:"revision"`
	// LastNumber and LastIssuedAt are the number, unsigned and big-endian, and the thisUpdate of the newest CRL of any
	// version. They are omitted if there is none.
	LastNumber   []byte    `json:"last_number,omitempty"`
	LastIssuedAt time.Time `json:"last_issued_at,omitzero"`
	// Extensions has the extensions of this version's last CRL, in DER.
	Extensions []byte `json:"extensions,omitempty"`
	// Versions lists the enabled versions that have signed a CRL.
	Versions []uint32     `json:"versions,omitempty"`
	Entries  []Revocation `json:"entries"`
	// Next is the Start of the next page. It is omitted on the last page.
	Next string `json:"next,omitempty"`
}

// Revocation is one entry of a CRL.
type Revocation struct {
	// Version is the version of the key whose CRL first listed the entry.
	Version uint32 `json:"version"`
	// Entry is in DER.
	Entry []byte `json:"entry"`
}
