package nodetest

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"time"
)

// configureTransit gives the member a Transit port with a self-signed certificate.
func (m *Member) configureTransit() {
	key := NewOperator(m.Name).Key
	leaf := &x509.Certificate{DNSNames: []string{transitName}, NotAfter: time.Now().AddDate(20, 0, 0)}
	leaf.Subject.CommonName = m.Name
	der, err := x509.CreateCertificate(rand.Reader, leaf, leaf, key.Public(), key)
	if err == nil {
		leaf, err = x509.ParseCertificate(der)
	}
	if err != nil {
		m.cluster.T.Fatalf("%s: certificate: %v", m.Name, err)
	}
	m.cluster.roots.AddCert(leaf)
	m.Config.TransitListen = m.Host + ":8200"
	m.Config.APICertificate = &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}
}

// transitName is the name in the certificate of every Transit port.
const transitName = "transit.test"

// TransitURL returns the URL of the member's Transit port, for use as VAULT_ADDR. It requires Options.Transit.
func (m *Member) TransitURL() string { return "https://" + m.Config.TransitListen }

// TransitClient returns an HTTP client that trusts the certificates of the members' Transit ports. It connects from
// the given host address in the cluster's network, such as "127.0.3.1".
func (c *Cluster) TransitClient(host string) *http.Client {
	network := c.Network.Host(host)
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: c.roots, ServerName: transitName},
		DialContext:     func(ctx context.Context, _, addr string) (net.Conn, error) { return network.Dial(ctx, addr) },
	}
	c.T.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}
