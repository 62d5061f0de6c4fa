package client_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"math/big"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/transport"
)

// registered is the directory of a node with one client.
type registered transport.Fingerprint

func (registered) IsMember(transport.Fingerprint) bool                { return false }
func (registered) WasMember(transport.Fingerprint) bool               { return false }
func (r registered) IsClient(f transport.Fingerprint) bool            { return f == transport.Fingerprint(r) }
func (registered) MemberAt(string) (f transport.Fingerprint, ok bool) { return f, false }

// certificateFor makes an ordinary certificate for a name, as a node may have one for
// browsers.
func certificateFor(t *testing.T, name string) *tls.Certificate {
	t.Helper()
	key := newKey(t)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), DNSNames: []string{name}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// asks sends a request to a node that the client knows by a DNS name.
func asks(t *testing.T, at, fingerprint string) error {
	t.Helper()
	c := dial(t, client.Config{
		Addresses: []string{"a.example.org:7400"}, Members: []string{fingerprint}, Key: newKey(t),
		Dial: func(ctx context.Context, _ string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", at)
		},
	})
	_, err := c.Do(t.Context(), api.HealthAlive, nil, nil)
	return err
}

// A node may have an ordinary certificate for the same name by which clients address it.
func TestAnOrdinaryCertificateForTheNodesName(t *testing.T) {
	identity, err := transport.NewIdentity(newKey(t))
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"a.example.org", "*.example.org"} {
		server, err := transport.Listen(transport.Config{
			Identity: identity, Listen: "127.0.0.1:0", Directory: registered{}, APICertificate: certificateFor(t, name),
		})
		if err != nil {
			t.Fatal(err)
		}
		defer server.Close()
		go http.Serve(server.APIListener(), (&fake{}).handler(map[string]answer{api.HealthAlive: say(api.Health{})}))
		if err := asks(t, server.Addr(), server.Fingerprint().String()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
