package client_test

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"strings"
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

// A node of the first release shows such a certificate to every client that sends its name.
func TestAnOrdinaryCertificateAtAnOldNode(t *testing.T) {
	own, ordinary := certificateFor(t, "node"), certificateFor(t, "a.example.org")
	server := &http.Server{
		Handler: (&fake{}).handler(map[string]answer{api.HealthAlive: say(api.Health{})}),
		TLSConfig: &tls.Config{GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if hello.ServerName != "" {
				return ordinary, nil
			}
			return own, nil
		}},
		ErrorLog: log.New(io.Discard, "", 0),
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	go server.ServeTLS(listener, "", "")
	fingerprint, err := client.KeyFingerprint(own.PrivateKey.(crypto.Signer).Public())
	if err != nil {
		t.Fatal(err)
	}
	if err := asks(t, listener.Addr().String(), fingerprint.String()); err != nil {
		t.Error(err)
	}
	if err := asks(t, listener.Addr().String(), strings.Repeat("0", 64)); err == nil {
		t.Error("a key that is not pinned is accepted")
	}
}
