package certnames

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"

	"golang.org/x/crypto/cryptobyte"
)

// RequestedExtensions returns the extensions that a certificate request asks for. Like OpenSSL, it falls
// back to Microsoft's extension request attribute only if the standard attribute is missing. present lists
// the extensions in all attributes of both types, including those that are ignored.
func RequestedExtensions(r *x509.CertificateRequest) (extensions, present []pkix.Extension) {
	const standard, microsoft = "1.2.840.113549.1.9.14", "1.3.6.1.4.1.311.2.1.14"
	var info struct {
		Version, Subject, Key asn1.RawValue
		Attributes            []asn1.RawValue `asn1:"tag:0"`
	}
	if _, err := asn1.Unmarshal(r.RawTBSCertificateRequest, &info); err != nil {
		return r.Extensions, nil
	}

	lists := map[string][][]pkix.Extension{}
	for _, raw := range info.Attributes {
		var a struct {
			Type   asn1.ObjectIdentifier
			Values [][]pkix.Extension `asn1:"set"`
		}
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
		list.AddASN1(n.Kind, func(b *cryptobyte.Builder) { b.AddBytes([]byte(n.Value)) })
	}
	e = pkix.Extension{Id: OIDSubjectAltName, Critical: critical}
	e.Value, err = asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: list.BytesOrPanic()})
	return e, err
}
