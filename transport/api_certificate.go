package transport

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
)

// protocolPinned is an ALPN name that stands for no protocol. A client of the API that compares
// the server's key with the members' fingerprints offers it in addition to HTTP's names. It is
// then shown the node's own key, whatever name it asks for.
const protocolPinned = "keycustodian-pinned"

// extensionPSKModes is psk_key_exchange_modes, without which no session is resumed.
const extensionPSKModes = 45

// clientPinsNodeKey reports whether a client of the API expects the node's own key. Clients of the first
// release do not say so. They are recognised by what they offer, which no common TLS library does
// for an ordinary client: only TLS 1.3, only HTTP/1.1, and no resumption.
func clientPinsNodeKey(hello *tls.ClientHelloInfo) bool {
	return slices.Contains(hello.SupportedProtos, protocolPinned) ||
		slices.Equal(hello.SupportedVersions, []uint16{tls.VersionTLS13}) &&
			slices.Equal(hello.SupportedProtos, []string{protocolHTTP1}) &&
			!slices.Contains(hello.Extensions, extensionPSKModes)
}

// SetAPICertificate changes Config.APICertificate for later connections. With nil, every client
// sees the node's own key.
func (s *Server) SetAPICertificate(c *tls.Certificate) { s.apiCert.Store(c) }

// selectAPICertificate returns the ordinary certificate if it is valid for the name that the client
// asks for, and otherwise the node's own. A client that connects to an IP address sends no name.
// It is shown the ordinary certificate if that has any IP address, since the node may be reached
// at another address than its own.
func (s *Server) selectAPICertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	c := s.apiCert.Load()
	if c == nil || clientPinsNodeKey(hello) || hello.ServerName == "" && !hasIPAddressSAN(c) || hello.SupportsCertificate(c) != nil {
		c = &s.identities.Load().current.certificate
	}
	return c, nil
}

func hasIPAddressSAN(c *tls.Certificate) bool {
	leaf := c.Leaf
	if leaf == nil { // made by hand
		var err error
		if leaf, err = x509.ParseCertificate(c.Certificate[0]); err != nil {
			return false
		}
	}
	return len(leaf.IPAddresses) > 0
}
