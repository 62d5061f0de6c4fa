package certnames

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"

	"golang.org/x/crypto/cryptobyte"
)

// RequestedExtensions returns the extensions in a certificate request.
//
// A request carries lists of extensions in attributes of two types: the standard one of PKCS #9, and
// Microsoft's, which crypto/x509 ignores. effective holds the extensions that apply. As in OpenSSL, they come
// from Microsoft's attribute only if the standard one is missing. present holds the extensions of every
// list, so that the caller can detect those that were ignored.
func RequestedExtensions(r *x509.CertificateRequest) (effective, present []pkix.Extension) {
	const standard, microsoft = "1.2.840.113549.1.9.14", "1.3.6.1.4.1.311.2.1.14"
	var info struct {
		Version, Subject, Key asn1.RawValue
		Attributes            []asn1.RawValue `asn1:"tag:0"`
	}
	if _, err := asn1.Unmarshal(r.RawTBSCertificateRequest, &info); err != nil {
		return r.Extensions, nil
	}

	lists := map[string][][]pkix.Extension{} // keyed by attribute type
	for _, raw := range info.Attributes {
		var a struct {
			Type   asn1.ObjectIdentifier
			Values [][]pkix.Extension `asn1:"set"`
		}
		// Attributes that hold something else, such as a challenge password, fail to parse and are skipped.
		if _, err := asn1.Unmarshal(raw.FullBytes, &a); err == nil {
			lists[a.Type.String()] = append(lists[a.Type.String()], a.Values...)
		}
	}

	all := slices.Concat(lists[standard], lists[microsoft])
	if len(r.Extensions) > 0 || len(all) == 0 {
		return r.Extensions, slices.Concat(all...)
	}
	return all[0], slices.Concat(all...)
}

// SANExtension encodes names as a subject alternative name extension. It fails if a name is malformed or
// of an unsupported kind. The caller must set critical if the certificate's subject is empty.
func SANExtension(names []Name, critical bool) (e pkix.Extension, err error) {
	var list cryptobyte.Builder
	for _, n := range names {
		if text, valid := n.describe(); !valid {
			return e, fmt.Errorf("the %s is malformed, or of a kind that is not supported", text)
		}
		n.write(&list)
	}
	e = pkix.Extension{Id: OIDSubjectAltName, Critical: critical}
	e.Value, err = asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: list.BytesOrPanic()})
	return e, err
}
