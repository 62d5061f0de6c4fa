package tobesigned

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"math/big"
	"net"
	"net/netip"
	"strings"
	"time"

	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/pki/certnames"
)

// der is unread input in the Distinguished Encoding Rules (DER) of ASN.1. As in package cryptobyte, a function that
// reads from a *der advances it and reports whether it succeeded. The methods of report also describe what they read
// to the approvers of a signature: add appends a labelled line, and warn appends one that needs their attention.
type der = cryptobyte.String

// contextTag returns the context-specific tag [n] of a constructed value.
func contextTag(n uint8) asn1.Tag { return asn1.Tag(n).ContextSpecific().Constructed() }

// parseSingle returns the content of s, which must consist of exactly one element with the given tag.
func parseSingle(s der, tag asn1.Tag) (content der, ok bool) {
	ok = s.ReadASN1(&content, tag) && s.Empty()
	return content, ok
}

// readEach calls read until list is consumed, and reports whether every call succeeded. It calls read at least once,
// so that an empty list is rejected.
func readEach(list der, read func(*der) bool) bool {
	for read(&list) {
		if list.Empty() {
			return true
		}
	}
	return false
}

// maxNumberLen is the maximum length, in bytes, of an object identifier (OID) or integer. Longer ones are slow to
// format.
const maxNumberLen = 128

func readOID(s *der, dotted *string) bool {
	var content der
	var oid x509.OID
	if !s.ReadASN1(&content, asn1.OBJECT_IDENTIFIER) || len(content) > maxNumberLen ||
		oid.UnmarshalBinary(content) != nil {
		return false
	}
	*dotted = oid.String()
	return true
}

func readNumber(s *der, n *big.Int) bool { return s.ReadASN1Integer(n) && n.BitLen() <= 8*maxNumberLen }

// readTime reads a time. It accepts only the two forms that RFC 5280 allows, which all programs interpret alike.
func readTime(s *der, t *time.Time) bool {
	var content der
	var tag asn1.Tag
	if !s.ReadAnyASN1(&content, &tag) || (tag != asn1.UTCTime && tag != asn1.GeneralizedTime) {
		return false
	}

	// The two-digit year of a UTCTime stands for 1950 to 2049.
	text := string(content)
	if tag == asn1.UTCTime && text < "50" {
		text = "20" + text
	} else if tag == asn1.UTCTime {
		text = "19" + text
	}
	const layout = "20060102150405Z"
	var err error
	*t, err = time.Parse(layout, text)
	return err == nil && t.Format(layout) == text
}

func formatTime(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05 UTC") }

// readAlgorithm reads the AlgorithmIdentifier of a signature.
func (r *report) readAlgorithm(s *der) bool {
	var content der
	var oid string
	if !s.ReadASN1(&content, asn1.SEQUENCE) || !readOID(&content, &oid) {
		return false
	}
	text := oidName(algorithmNames, oid)
	if !content.Empty() && string(content) != "\x05\x00" { // 05 00 is the encoding of NULL
		text += fmt.Sprintf(", parameters %x", []byte(content))
	}
	r.add("algorithm", text)
	return true
}

// readKey reads a SubjectPublicKeyInfo.
func (r *report) readKey(s *der) bool {
	var info der
	if !s.ReadASN1Element(&info, asn1.SEQUENCE) {
		return false
	}
	key, _ := keytype.ParsePublic(info) // an unparsable key causes the warning below
	if encoded, err := keytype.MarshalPublic(key); err != nil || string(encoded) != string(info) {
		key = nil // the parser ignores trailing data, so trust only a key that encodes to the same bytes
	}
	fingerprint := fmt.Sprintf(", sha256 %x", sha256.Sum256(info))
	switch key := key.(type) {
	case *rsa.PublicKey:
		r.add("subject's key", fmt.Sprintf("RSA of %d bits%s", key.N.BitLen(), fingerprint))
	case *ecdsa.PublicKey:
		r.add("subject's key", "ECDSA "+key.Params().Name+fingerprint)
	case ed25519.PublicKey:
		r.add("subject's key", "Ed25519"+fingerprint)
	default:
		r.warn("subject's key", "of a type that is NOT UNDERSTOOD"+fingerprint)
	}
	return true
}

// readName reads a distinguished name, and formats its attributes in the order in which they are encoded.
// The name is a SEQUENCE of components, each of which is a SET of pairs of a type and a value.
func readName(s *der, name *string) bool {
	var list der
	if !s.ReadASN1(&list, asn1.SEQUENCE) {
		return false
	}
	var parts []string
	ok := list.Empty() || readEach(list, func(list *der) bool {
		var set der
		var attributes []string
		ok := list.ReadASN1(&set, asn1.SET) && readEach(set, func(set *der) bool {
			var pair der
			var oid, value string
			ok := set.ReadASN1(&pair, asn1.SEQUENCE) && readOID(&pair, &oid) && readValue(&pair, &value) && pair.Empty()
			attributes = append(attributes, oidName(attributeNames, oid)+"="+value)
			return ok
		})
		parts = append(parts, strings.Join(attributes, " + "))
		return ok
	})
	*name = strings.Join(parts, ", ")
	if *name == "" {
		*name = "an empty name"
	}
	return ok
}

// readValue reads a value of any type. It formats a string of any ASN.1 type as quoted text. Any other value, and a
// malformed string, becomes # followed by its DER in hexadecimal.
func readValue(s *der, text *string) bool {
	var element der
	var tag asn1.Tag
	if !s.ReadAnyASN1Element(&element, &tag) {
		return false
	}
	*text = fmt.Sprintf("#%x", []byte(element))
	content, _ := parseSingle(element, tag)
	if decoded, ok := certnames.DecodeString(tag, content); ok {
		*text = quote(decoded)
	}
	return true
}

// textNameTypes maps the tags of the textual forms of a GeneralName to their display names. The context-specific
// tag [n] is encoded as 0x80+n, or as 0xa0+n if its value is constructed.
var textNameTypes = map[asn1.Tag]string{0x81: "email", 0x82: "DNS", 0x86: "URI"}

// These are the values of the masked parameter of readGeneralName.
const plainIP, maskedIP = false, true

// readGeneralName reads one GeneralName (RFC 5280, section 4.2.1.6) and adds a line for it. masked specifies that an IP
// address is followed by a network mask, as it is in a name constraint.
func (r *report) readGeneralName(s *der, label string, masked bool) bool {
	var content der
	var tag asn1.Tag
	if !s.ReadAnyASN1(&content, &tag) {
		return false
	}
	const otherNameTag, directoryNameTag, ipAddressTag = 0xa0, 0xa4, 0x87
	var name, oid, value string
	// Parsing consumes rest, a copy of content, so that the default case can show all of a malformed name.
	switch rest, n := content, len(content); {
	case textNameTypes[tag] != "":
		r.add(label, textNameTypes[tag]+" "+quote(content))
	case tag == ipAddressTag && !masked && (n == net.IPv4len || n == net.IPv6len):
		r.add(label, "IP "+formatIP(content))
	case tag == ipAddressTag && masked && (n == 2*net.IPv4len || n == 2*net.IPv6len):
		r.add(label, formatNetwork(content[:n/2], content[n/2:]))
	case tag == directoryNameTag && readName(&rest, &name) && rest.Empty():
		r.add(label, "directory name "+name)
	case tag == otherNameTag && readOID(&rest, &oid) && readOtherName(rest, &value):
		r.warn(label, "other name "+oidName(otherNames, oid)+" "+value)
	default:
		r.warn(label, fmt.Sprintf("NOT UNDERSTOOD: tag %#x, content #%x", uint8(tag), []byte(content)))
	}
	return true
}

func formatIP(raw []byte) string {
	address, _ := netip.AddrFromSlice(raw)
	return address.String()
}

// formatNetwork formats the IP addresses of a name constraint, in CIDR notation if the mask is a prefix.
func formatNetwork(address, mask []byte) string {
	switch ones, bits := net.IPMask(mask).Size(); {
	case bits == 0:
		return "IP " + formatIP(address) + "/" + formatIP(mask)
	case ones > 0:
		return fmt.Sprintf("IP %s/%d", formatIP(address), ones)
	case len(address) == net.IPv4len:
		return "every IPv4 address"
	}
	return "every IPv6 address"
}

// readOtherName reads the value of an otherName, a form of GeneralName whose meaning is defined by an OID.
func readOtherName(s der, value *string) bool {
	content, ok := parseSingle(s, contextTag(0))
	return ok && readValue(&content, value) && content.Empty()
}
