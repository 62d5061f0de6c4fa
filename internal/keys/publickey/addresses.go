package publickey

import (
	"crypto/x509"
	"encoding/asn1"
	"net"
	"slices"
)

var (
	oidAlternativeNames = asn1.ObjectIdentifier{2, 5, 29, 17}
	oidNameConstraints  = asn1.ObjectIdentifier{2, 5, 29, 30}
)

// findExtension returns the value of a certificate's extension, which points into der. It returns nil if the extension
// is missing or the certificate is malformed.
func findExtension(der []byte, id asn1.ObjectIdentifier) []byte {
	var certificate struct {
		Signed struct {
			Version                                           int `asn1:"optional,explicit,tag:0"`
			Serial, Algorithm, Issuer, Validity, Subject, Key asn1.RawValue
			Extensions                                        []struct {
				ID       asn1.ObjectIdentifier
				Critical bool `asn1:"optional"`
				Value    asn1.RawValue
			} `asn1:"optional,explicit,tag:3"`
		}
	}
	if _, err := asn1.Unmarshal(der, &certificate); err != nil {
		return nil
	}
	for _, e := range certificate.Signed.Extensions {
		if e.ID.Equal(id) {
			return e.Value.Bytes
		}
	}
	return nil
}

// isAddress reports whether a GeneralName is an iPAddress.
func isAddress(name asn1.RawValue) bool {
	const tagIPAddress = 7
	return name.Class == asn1.ClassContextSpecific && name.Tag == tagIPAddress && !name.IsCompound
}

// findAddresses returns the IP addresses in a certificate's subjectAltName extension. They point into der. The result
// is nil if the extension is missing or malformed.
func findAddresses(der []byte) (addresses []net.IP) {
	var names []asn1.RawValue
	if _, err := asn1.Unmarshal(findExtension(der, oidAlternativeNames), &names); err != nil {
		return nil
	}
	for _, name := range names {
		if isAddress(name) {
			addresses = append(addresses, name.Bytes)
		}
	}
	return addresses
}

// findRanges is like [findAddresses], but returns the IP ranges in the nameConstraints extension.
func findRanges(der []byte) (permitted, excluded []*net.IPNet) {
	type subtree struct{ Base asn1.RawValue }
	var constraints struct {
		Permitted []subtree `asn1:"optional,tag:0"`
		Excluded  []subtree `asn1:"optional,tag:1"`
	}
	if _, err := asn1.Unmarshal(findExtension(der, oidNameConstraints), &constraints); err != nil {
		return nil, nil
	}
	rangesOf := func(subtrees []subtree) (ranges []*net.IPNet) {
		for _, s := range subtrees {
			if isAddress(s.Base) {
				half := len(s.Base.Bytes) / 2 // the address is followed by its mask
				ranges = append(ranges, &net.IPNet{IP: s.Base.Bytes[:half], Mask: s.Base.Bytes[half:]})
			}
		}
		return ranges
	}
	return rangesOf(constraints.Permitted), rangesOf(constraints.Excluded)
}

// clearAddresses zeroes the IP addresses in a certificate's alternative names and name constraints in place, because
// crypto/x509 refuses an IPv4-mapped one.
func clearAddresses(der []byte) {
	for _, address := range findAddresses(der) {
		clear(address)
	}
	for _, r := range slices.Concat(findRanges(der)) {
		clear(r.IP)
	}
}

// restoreAddresses undoes [clearAddresses] in the parsed certificate c. original is the unchanged certificate.
func restoreAddresses(c *x509.Certificate, original []byte) {
	if addresses := findAddresses(original); addresses != nil {
		c.IPAddresses = addresses
		restoreExtension(c, original, oidAlternativeNames)
	}
	if permitted, excluded := findRanges(original); permitted != nil || excluded != nil {
		c.PermittedIPRanges, c.ExcludedIPRanges = permitted, excluded
		restoreExtension(c, original, oidNameConstraints)
	}
}

// restoreExtension sets the value of an extension of c to that in the certificate original.
func restoreExtension(c *x509.Certificate, original []byte, id asn1.ObjectIdentifier) {
	for i, e := range c.Extensions {
		if e.Id.Equal(id) {
			c.Extensions[i].Value = findExtension(original, id)
		}
	}
}
