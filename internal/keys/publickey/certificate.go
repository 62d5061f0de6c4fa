package publickey

import (
	"bytes"
	"crypto/x509"
	"encoding/asn1"
)

// ParseCertificate is x509.ParseCertificate for a key in any encoding. RawSubjectPublicKeyInfo is the
// [Standard] one, so that it can be compared. Raw and RawTBSCertificate are as they were signed.
func ParseCertificate(der []byte) (*x509.Certificate, error) {
	certificate, refusal := x509.ParseCertificate(der)
	if refusal == nil {
		return certificate, nil
	}
	var parts, fields []asn1.RawValue
	if rest, err := asn1.Unmarshal(der, &parts); err != nil || len(rest) > 0 || len(parts) == 0 {
		return nil, refusal
	}
	signed := parts[0].FullBytes
	if _, err := asn1.Unmarshal(signed, &fields); err != nil {
		return nil, refusal
	}
	for i := range fields { // the key is the sixth or the seventh, and no other field looks like one
		fields[i].FullBytes = Standard(fields[i].FullBytes)
	}
	var err error
	if parts[0].FullBytes, err = asn1.Marshal(fields); err != nil || bytes.Equal(parts[0].FullBytes, signed) {
		return nil, refusal
	}
	rewritten, err := asn1.Marshal(parts)
	if err != nil {
		return nil, refusal
	}
	if certificate, err = x509.ParseCertificate(rewritten); err != nil {
		return nil, err
	}
	certificate.Raw, certificate.RawTBSCertificate = der, signed
	return certificate, nil
}
