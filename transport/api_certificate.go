package transport

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
)

// The API serves two kinds of client on one port. The product's own clients pin the node key: they
// compare the server's key with the members' fingerprints, and so need the node's self-signed
// certificate. Browsers, proxies and monitoring tools verify a host name or IP address instead, and
// need the conventional certificate in Config.APICertificate. The server tells the two kinds apart
// by their ClientHello.

// protocolPinned is the ALPN name that a client offers, in addition to the HTTP names, to signal
// that it pins the node key. It is only a marker, and is never negotiated.
const protocolPinned = "keycustodian-pinned"

// SetAPICertificate replaces [Config.APICertificate] for future connections. If cert is nil, every
// client is presented with the node's own key.
func (s *Server) SetAPICertificate(cert *tls.Certificate) { s.apiCert.Store(cert) }

// selectAPICertificate returns the certificate to present to an API client: the conventional
// certificate if there is one that suits the client, and the client does not pin the node key.
// Otherwise it returns the node's own.
func (s *Server) selectAPICertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	cert := s.apiCert.Load()
	pinsNodeKey := slices.Contains(hello.SupportedProtos, protocolPinned)
	if cert != nil && !pinsNodeKey && certificateSuitsClient(cert, hello) {
		return cert, nil
	}
	return &s.identities.Load().current.certificate, nil
}

// certificateSuitsClient reports whether cert is valid for the server name that the client
// requested, and uses algorithms that the client supports.
//
// A client that connects to an IP address sends no server name. For such a client, cert need only
// list some IP address, because the address that the client dialled may differ from the node's
// local address.
func certificateSuitsClient(cert *tls.Certificate, hello *tls.ClientHelloInfo) bool {
	if hello.ServerName == "" && !hasIPAddressSAN(cert) {
		return false
	}
	return hello.SupportsCertificate(cert) == nil
}

// hasIPAddressSAN reports whether cert has an IP address among its subject alternative names.
func hasIPAddressSAN(cert *tls.Certificate) bool {
	leaf := cert.Leaf
	if leaf == nil { // Leaf is optional
		var err error
		if leaf, err = x509.ParseCertificate(cert.Certificate[0]); err != nil {
			return false
		}
	}
	return len(leaf.IPAddresses) > 0
}
