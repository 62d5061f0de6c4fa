// Package certnames reads the names in certificates and requests without changing their bytes, and compares them
// with name constraints. crypto/x509 has only four kinds of alternative name, and rewrites some.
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

// The extensions that this package reads.
var (
	OIDSubjectAltName  = stdasn1.ObjectIdentifier{2, 5, 29, 17}
	OIDNameConstraints = stdasn1.ObjectIdentifier{2, 5, 29, 30}
)

// The kinds of name, by their tags.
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
	oidUPN        = "1.3.6.1.4.1.311.20.2.3"
	oidUTF8Email  = "1.3.6.1.5.5.7.8.9"

	tag0, tag1 asn1.Tag = 0xa0, 0xa1 // [0] and [1], constructed
)

var errDamaged = errors.New("the alternative names are damaged")

// Name is a GeneralName of RFC 5280: its tag and its content.
type Name struct {
	Kind  asn1.Tag
	Value string
}

// String returns the name for a message, in ASCII.
func (n Name) String() string {
	text, _ := n.describe()
	return text
}

// describe also reports whether the name is of a known kind, and is encoded as that kind demands.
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

// parseOtherName returns the type and the content of an otherName, and nothing for all other names.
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

func (n *Name) read(s *cryptobyte.String) bool {
	var content cryptobyte.String
	ok := s.ReadAnyASN1(&content, &n.Kind)
	n.Value = string(content)
	return ok
}

// ParseSANs returns the subject's alternative names in their order.
func ParseSANs(extensions []pkix.Extension) (names []Name, err error) {
	for _, e := range extensions {
		var list cryptobyte.String
		s := cryptobyte.String(e.Value)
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

// HasKind reports whether one of the names is of this kind.
func HasKind(names []Name, kind asn1.Tag) bool {
	return slices.ContainsFunc(names, func(n Name) bool { return n.Kind == kind })
}

// attribute is one value in a distinguished name. encoding/asn1 reads a type whose name ends in SET as a SET OF.
type (
	attribute struct {
		Type  stdasn1.ObjectIdentifier
		Value stdasn1.RawValue
	}
	attributeSET []attribute
)

// text returns the value in UTF-8, or in hexadecimal if it is no string.
func (a attribute) text() (text string) {
	if _, err := stdasn1.Unmarshal(a.Value.FullBytes, &text); err == nil {
		return text
	} else if a.Value.Tag == stdasn1.TagPrintableString { // old CAs wrote _ and @ in it
		return string(a.Value.Bytes)
	}
	return fmt.Sprintf("#%x", a.Value.FullBytes)
}

// canonicalRDNs returns the parts of a distinguished name as openssl compares them: string types, the case of ASCII
// letters, additional white space and the order within a part do not count.
func canonicalRDNs(der []byte) (parts []string, ok bool) {
	var name []attributeSET
	_, err := stdasn1.Unmarshal(der, &name)
	for _, set := range name {
		var values []string
		for _, a := range set {
			fields := strings.FieldsFunc(lowerASCII(a.text()), func(r rune) bool { return r <= ' ' && unicode.IsSpace(r) })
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

// EqualDN reports whether two distinguished names in DER are the same name.
func EqualDN(a, b []byte) bool {
	if slices.Equal(a, b) {
		return true
	}
	first, ok := canonicalRDNs(a)
	second, secondOK := canonicalRDNs(b)
	return ok && secondOK && slices.Equal(first, second)
}
