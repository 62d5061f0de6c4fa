package transport_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/transport"
)

// certificateFor returns an ordinary certificate that is self-signed.
func certificateFor(t *testing.T, names []string, addresses ...net.IP) (*tls.Certificate, transport.Fingerprint) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "ordinary"}, DNSNames: names, IPAddresses: addresses,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	f, err := transport.FingerprintOf(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, f
}

// Clients that compare keys see the node's own key. All others see the ordinary certificate, if it is
// valid for what they connect to.
func TestWhoSeesTheOrdinaryCertificate(t *testing.T) {
	says := &tls.Config{NextProtos: []string{"h2", "keycustodian-pinned"}, ClientSessionCache: tls.NewLRUClientSessionCache(1)}
	ordinary := map[string]*tls.Config{
		"a browser":            {NextProtos: []string{"h2", "http/1.1"}, ClientSessionCache: tls.NewLRUClientSessionCache(1)},
		"HTTP/1.1 alone":       {NextProtos: []string{"http/1.1"}},
		"TLS 1.3 alone":        {MinVersion: tls.VersionTLS13, NextProtos: []string{"h2", "http/1.1"}},
		"both":                 {MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}},
		"no ALPN":              {MinVersion: tls.VersionTLS13},
		"both, with a session": {MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}, ClientSessionCache: tls.NewLRUClientSessionCache(1)},
	}
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		byName, nameKey := certificateFor(t, []string{"a.example.org", "*.nodes.example.org"})
		byAddress, addressKey := certificateFor(t, []string{"a.example.org"}, net.IPv4(10, 0, 0, 7))
		r.start("10.0.0.1", transport.Config{APICertificate: byName})
		r.start("10.0.0.2", transport.Config{APICertificate: byName, APIListen: "10.0.0.2:443"})
		r.start("10.0.0.3", transport.Config{APICertificate: byAddress})
		r.start("10.0.0.4", transport.Config{})
		r.nodes[3].SetAPICertificate(byName)
		shown := func(addr, name string, config *tls.Config) transport.Fingerprint {
			raw, err := r.network.Host("10.9.9.9").Dial(t.Context(), addr)
			if err != nil {
				t.Fatal(err)
			}
			config = config.Clone()
			config.ServerName, config.InsecureSkipVerify = name, true
			conn := tls.Client(raw, config)
			defer conn.Close()
			if err := conn.Handshake(); err != nil {
				t.Errorf("%s by %q: %v", addr, name, err)
			}
			f, _ := transport.PeerFingerprint(conn.ConnectionState())
			return f
		}
		for _, at := range []struct {
			node       int
			addr, name string
			want       transport.Fingerprint // what ordinary clients see
		}{
			{0, "10.0.0.1:7400", "a.example.org", nameKey},
			{0, "10.0.0.1:7400", "b.nodes.example.org", nameKey},
			{0, "10.0.0.1:7400", "other.example.org", r.nodes[0].Fingerprint()},
			{0, "10.0.0.1:7400", "", r.nodes[0].Fingerprint()},
			{1, "10.0.0.2:443", "a.example.org", nameKey},
			{2, "10.0.0.3:7400", "a.example.org", addressKey},
			{2, "10.0.0.3:7400", "", addressKey},
			{3, "10.0.0.4:7400", "a.example.org", nameKey},
		} {
			own := r.nodes[at.node].Fingerprint()
			if got := shown(at.addr, at.name, says); got != own {
				t.Errorf("%s by %q: a client that pins the node key does not see it", at.addr, at.name)
			}
			for name, config := range ordinary {
				if got := shown(at.addr, at.name, config); got != at.want {
					t.Errorf("%s by %q: %s sees %s, want %s", at.addr, at.name, name, got, at.want)
				}
			}
		}
		joins := &tls.Config{NextProtos: []string{"kc-join/1"}, Certificates: []tls.Certificate{newIdentity(t).Certificate()}}
		if got := shown("10.0.0.1:7400", "a.example.org", joins); got != r.nodes[0].Fingerprint() {
			t.Error("a joiner sees the ordinary certificate")
		}
	})
}

// Programs verify the ordinary certificate by name and by address, also with only TLS 1.3 and
// HTTP/1.1.
func TestProgramsVerifyTheOrdinaryCertificate(t *testing.T) {
	testtier.Programs(t, "curl", "openssl")
	server := loopback(t)
	ordinary, _ := certificateFor(t, []string{"a.example.org"}, net.IPv4(127, 0, 0, 1))
	server.SetAPICertificate(ordinary)
	file := filepath.Join(t.TempDir(), "ca.pem")
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ordinary.Certificate[0]})
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	_, port, _ := net.SplitHostPort(server.Addr())
	for _, args := range [][]string{
		{"https://" + server.Addr()},
		{"--http1.1", "--tlsv1.3", "https://" + server.Addr()},
		{"--http1.1", "--tlsv1.3", "--resolve", "a.example.org:" + port + ":127.0.0.1", "https://a.example.org:" + port},
	} {
		if out, err := exec.Command("curl", append([]string{"-sS", "--cacert", file}, args...)...).CombinedOutput(); err != nil {
			t.Errorf("curl %q: %v: %s", args, err, out)
		}
	}
	for _, args := range [][]string{
		{"-verify_ip", "127.0.0.1"}, {"-alpn", "http/1.1", "-tls1_3", "-servername", "a.example.org", "-verify_hostname", "a.example.org"},
	} {
		cmd := exec.CommandContext(t.Context(), "openssl",
			append([]string{"s_client", "-connect", server.Addr(), "-CAfile", file, "-verify_return_error"}, args...)...)
		cmd.Stdin = strings.NewReader("Q\n")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("openssl %q: %v: %s", args, err, out)
		}
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13}}}
	defer client.CloseIdleConnections()
	answer, err := client.Get("https://" + server.Addr())
	if err != nil {
		t.Fatal(err)
	}
	answer.Body.Close()
}
