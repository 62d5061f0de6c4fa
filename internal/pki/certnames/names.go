// Package certnames parses the names in X.509 certificates and certificate requests without altering their
// bytes, and checks them against name constraints. crypto/x509 is not sufficient for this, because it
// supports only four kinds of subject alternative name (SAN) and normalises some of them.
//
// Start with [Name], which [ParseSANs] decodes, [SANExtension] encodes and [CheckConstraints] checks.
// [ParseSubject] and [EqualDN] handle distinguished names (DN). [Name.Validate] and [ValidateSubject] decide what a
// new certificate may contain, and [Restrict] encodes the constraints of a new CA.
package certnames

import (
	"crypto/x509"
	"crypto/x509/pkix"
	stdasn1 "encoding/asn1"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"
)

// These object identifiers (OIDs) identify the extensions that this package parses.
var (
	OIDSubjectAltName  = stdasn1.ObjectIdentifier{2, 5, 29, 17}
	OIDNameConstraints = stdasn1.ObjectIdentifier{2, 5, 29, 30}
)

// The values of [Name.Kind] are the ASN.1 tags of the corresponding GeneralName choices.
const (
	Other        asn1.Tag = 0xa0
	Email        asn1.Tag = 0x81
	DNS          asn1.Tag = 0x82
	Directory    asn1.Tag = 0xa4
	URI          asn1.Tag = 0x86
	IP           asn1.Tag = 0x87
	RegisteredID asn1.Tag = 0x88
)

const (
	oidCommonName = "2.5.4.3"
	oidEmail      = "1.2.840.113549.1.9.1"
	oidUPN        = "1.3.6.1.4.1.311.20.2.3" // Microsoft's user principal name
	oidUTF8Email  = "1.3.6.1.5.5.7.8.9"      // SmtpUTF8Mailbox, an internationalised email address

	tag0, tag1 asn1.Tag = 0xa0, 0xa1 // [0] and [1], constructed
)

var errDamaged = errors.New("the subject alternative names are malformed")

// Name is a GeneralName of RFC 5280. Kind is its ASN.1 tag, and Value holds its raw content bytes.
type Name struct {
	Kind  asn1.Tag
	Value string
}

// String returns an ASCII description of the name for use in messages. Long values are truncated.
func (n Name) String() string {
	text, _ := n.describe()
	return text
}

// describe returns the text for [Name.String], and reports whether the name is of a supported kind and
// correctly encoded.
func (n Name) describe() (text string, valid bool) {
	switch n.Kind {
	case Email, DNS, URI:
		return fmt.Sprintf("name %+.100q", n.Value), isASCII(n.Value)
	case IP:
		address, ok := netip.AddrFromSlice([]byte(n.Value))
		return "IP address " + address.String(), ok
	case Directory:
		var name pkix.RDNSequence
		rest, err := stdasn1.Unmarshal([]byte(n.Value), &name)
		return fmt.Sprintf("directory name %+.200q", name), err == nil && len(rest) == 0
	case RegisteredID:
		var oid x509.OID
		// The length is limited because a very long OID is slow to format.
		ok := len(n.Value) <= 128 && oid.UnmarshalBinary([]byte(n.Value)) == nil
		return "registered ID " + oid.String(), ok
	case Other:
		oid, value := n.parseOtherName()
		if oid == oidUPN {
			return fmt.Sprintf("UPN %+.100q", value), true
		}
		return fmt.Sprintf("other name %.100s %+.100q", oid, value), oid != ""
	}
	return fmt.Sprintf("name with the tag %#x", uint8(n.Kind)), false
}

// parseOtherName returns the type and content of an otherName, the extensible kind of GeneralName. It is
// encoded as an OID followed by one value inside the tag [0]. The results are empty if n is malformed or of
// a different kind.
func (n Name) parseOtherName() (oid, value string) {
	var id stdasn1.ObjectIdentifier
	var wrapped, content cryptobyte.String
	if s := cryptobyte.String(n.Value); n.Kind != Other || !s.ReadASN1ObjectIdentifier(&id) ||
		!s.ReadASN1(&wrapped, tag0) || !s.Empty() || !wrapped.ReadAnyASN1(&content, nil) || !wrapped.Empty() {
		return "", ""
	}
	return id.String(), string(content)
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r > unicode.MaxASCII })
}

// read consumes one GeneralName from s, stores it in n, and reports whether it succeeded.
func (n *Name) read(s *cryptobyte.String) bool {
	var content cryptobyte.String
	ok := s.ReadAnyASN1(&content, &n.Kind)
	n.Value = string(content)
	return ok
}

// write appends the encoding of n to b.
func (n Name) write(b *cryptobyte.Builder) {
	b.AddASN1(n.Kind, func(b *cryptobyte.Builder) { b.AddBytes([]byte(n.Value)) })
}

// ParseSANs returns the subject alternative names in extensions, in their original order.
func ParseSANs(extensions []pkix.Extension) (names []Name, err error) {
	for _, e := range extensions {
		var list cryptobyte.String
		s := cryptobyte.String(e.Value)
		// For any other extension, list remains empty.
		if e.Id.Equal(OIDSubjectAltName) && (!s.ReadASN1(&list, asn1.SEQUENCE) || !s.Empty()) {
			return nil, errDamaged
		}
		for !list.Empty() {
			var n Name
			if !n.read(&list) {
				return nil, errDamaged
			}
			names = append(names, n)
		}
	}
	return names, nil
}

// HasKind reports whether names contains a name of the given kind.
func HasKind(names []Name, kind asn1.Tag) bool {
	return slices.ContainsFunc(names, func(n Name) bool { return n.Kind == kind })
}

type (
	// attribute is one type and value in a distinguished name, such as CN=example.
	attribute struct {
		Type  stdasn1.ObjectIdentifier
		Value stdasn1.RawValue
	}
	// attributeSET is a relative distinguished name (RDN), one component of a distinguished name.
	// The suffix SET makes encoding/asn1 treat the type as a SET OF.
	attributeSET []attribute
)

// text returns the value as UTF-8, or as "#" and its DER in hexadecimal if it is not a string.
func (a attribute) text() string {
	if text, ok := DecodeString(asn1.Tag(a.Value.FullBytes[0]), a.Value.Bytes); ok {
		return text
	}
	return fmt.Sprintf("#%x", a.Value.FullBytes)
}

// canonicalRDNs returns the components of a distinguished name, normalised as OpenSSL does for comparison.
// The result is independent of string types, the case of ASCII letters, redundant white space and the
// order of attributes within a component. ok is false if der is malformed.
func canonicalRDNs(der []byte) (parts []string, ok bool) {
	var name []attributeSET
	_, err := stdasn1.Unmarshal(der, &name)
	for _, set := range name {
		var values []string
		for _, a := range set {
			fields := strings.FieldsFunc(lowerASCII(a.text()),
				func(r rune) bool { return r <= ' ' && unicode.IsSpace(r) })
			values = append(values, fmt.Sprintf("%s=%q", a.Type, fields))
		}
		slices.Sort(values)
		parts = append(parts, strings.Join(values, "+"))
	}
	return parts, err == nil
}

func lowerASCII(text string) string {
	return strings.Map(func(r rune) rune {
		if r > unicode.MaxASCII {
			return r
		}
		return unicode.ToLower(r)
	}, text)
}

// EqualDN reports whether two DER-encoded distinguished names are equal. Like OpenSSL, it ignores string
// types, the case of ASCII letters and redundant white space.
func EqualDN(a, b []byte) bool {
	if slices.Equal(a, b) {
		return true
	}
	first, ok := canonicalRDNs(a)
	second, secondOK := canonicalRDNs(b)
	return ok && secondOK && slices.Equal(first, second)
}
