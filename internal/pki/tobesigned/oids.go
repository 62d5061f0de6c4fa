package tobesigned

import "cmp"

// The tables in this file hold the display names of X.509 values, most of them keyed by dotted object identifier.
// Phrases in capitals draw an approver's attention to dangerous values.

// oidName returns the name that table has for an object identifier, or the identifier itself if there is none.
func oidName(table map[string]string, oid string) string { return cmp.Or(table[oid], oid) }

var algorithmNames = map[string]string{
	"1.2.840.113549.1.1.5": "RSA with SHA-1", "1.2.840.113549.1.1.10": "RSA-PSS",
	"1.2.840.113549.1.1.11": "RSA with SHA-256", "1.2.840.113549.1.1.12": "RSA with SHA-384",
	"1.2.840.113549.1.1.13": "RSA with SHA-512",
	"1.2.840.10045.4.1":     "ECDSA with SHA-1", "1.2.840.10045.4.3.2": "ECDSA with SHA-256",
	"1.2.840.10045.4.3.3": "ECDSA with SHA-384", "1.2.840.10045.4.3.4": "ECDSA with SHA-512", "1.3.101.112": "Ed25519",
}

var attributeNames = map[string]string{
	"2.5.4.3": "CN", "2.5.4.4": "SN", "2.5.4.5": "serialNumber",
	"2.5.4.6": "C", "2.5.4.7": "L", "2.5.4.8": "ST", "2.5.4.9": "street",
	"2.5.4.10": "O", "2.5.4.11": "OU", "2.5.4.12": "title", "2.5.4.17": "postalCode", "2.5.4.42": "GN",
	"0.9.2342.19200300.100.1.1": "UID", "0.9.2342.19200300.100.1.25": "DC", "1.2.840.113549.1.9.1": "emailAddress",
}

// otherNames names the types of otherName, the extensible form of a subject alternative name.
var otherNames = map[string]string{"1.3.6.1.4.1.311.20.2.3": "(Windows login)"}

var extKeyUsageNames = map[string]string{
	"2.5.29.37.0": "ANY PURPOSE", "1.3.6.1.5.5.7.3.1": "TLS server",
	"1.3.6.1.5.5.7.3.2": "TLS client", "1.3.6.1.5.5.7.3.3": "code signing",
	"1.3.6.1.5.5.7.3.4": "email protection", "1.3.6.1.5.5.7.3.8": "time stamping", "1.3.6.1.5.5.7.3.9": "OCSP signing",
}

// accessMethods holds the labels for the entries of the authority information access extension.
var accessMethods = map[string]string{"1.3.6.1.5.5.7.48.1": "OCSP at", "1.3.6.1.5.5.7.48.2": "issuer's certificate at"}

// keyUsageNames names the bits of the key usage extension, in order.
var keyUsageNames = []string{
	"digital signature", "non-repudiation", "key encipherment", "data encipherment", "key agreement",
	"SIGNING CERTIFICATES", "signing CRLs", "encipher only", "decipher only",
}

// revocationReasons names the values of a CRLReason (RFC 5280, section 5.3.1).
var revocationReasons = map[int]string{
	0: "unspecified", 1: "key compromise", 2: "CA compromise", 3: "affiliation changed", 4: "superseded",
	5: "cessation of operation", 6: "certificate hold", 8: "REMOVE FROM CRL", 9: "privilege withdrawn",
	10: "AA compromise",
}
