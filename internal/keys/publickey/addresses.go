package publickey

import (
	"crypto/x509"
	"encoding/asn1"
	"net"
)

var oidAlternativeNames = asn1.ObjectIdentifier{2, 5, 29, 17}

// findAddresses returns the value of a certificate's subjectAltName extension, and the IP addresses in it. Both point
// into der. They are nil if the extension is missing or malformed.
func findAddresses(der []byte) (extension []byte, addresses []net.IP) {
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
		return nil, nil
	}
	for _, e := range certificate.Signed.Extensions {
		if !e.ID.Equal(oidAlternativeNames) {
			continue
		}
		var names []asn1.RawValue
		if _, err := asn1.Unmarshal(e.Value.Bytes, &names); err != nil {
			return nil, nil
		}
		const tagIPAddress = 7
		for _, name := range names {
			if name.Class == asn1.ClassContextSpecific && name.Tag == tagIPAddress && !name.IsCompound {
				addresses = append(addresses, name.Bytes)
			}
		}
		return e.Value.Bytes, addresses
	}
	return nil, nil
}

// clearAddresses zeroes a certificate's IP addresses in place, because crypto/x509 refuses an IPv4-mapped one.
func clearAddresses(der []byte) {
	_, addresses := findAddresses(der)
	for _, address := range addresses {
		clear(address)
	}
}

// restoreAddresses undoes [clearAddresses] in the parsed certificate c. original is the unchanged certificate.
func restoreAddresses(c *x509.Certificate, original []byte) {
	extension, addresses := findAddresses(original)
	if addresses == nil {
		return
	}
	c.IPAddresses = addresses
	for i, e := range c.Extensions {
		if e.Id.Equal(oidAlternativeNames) {
			c.Extensions[i].Value = extension
		}
	}
}
