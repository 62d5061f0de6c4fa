package e2e

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testissuer"
)

// transit is a client of Vault's API with one connection of its own. It repeats no POST that it has sent.
type transit struct {
	http       *http.Client
	url, token string
}

// call sends a request. answer may be nil.
func (t transit) call(ctx context.Context, method, path string, body, answer any) error {
	content, err := json.Marshal(body)
	if err != nil {
		return err
	}
	if content, err = t.send(ctx, method, path, content); err != nil || answer == nil {
		return err
	}
	return json.Unmarshal(content, answer)
}

// send is call without encoding and decoding.
func (t transit) send(ctx context.Context, method, path string, body []byte) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, t.url+"/v1/"+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	return t.do(request)
}

// do adds the token to a request, and returns the body of the answer.
func (t transit) do(request *http.Request) ([]byte, error) {
	var answer bytes.Buffer
	err := t.copy(&answer, request)
	return answer.Bytes(), err
}

// copy is do with a writer for the body.
func (t transit) copy(answer io.Writer, request *http.Request) error {
	if t.token != "" {
		request.Header.Set("X-Vault-Token", t.token)
	}
	response, err := t.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		content, _ := io.ReadAll(io.TeeReader(response.Body, answer))
		return fmt.Errorf("%s: %s: %s", request.URL.Path, response.Status, content)
	}
	_, err = io.Copy(answer, response.Body)
	return err
}

// serverCertificate is self-signed, for 127.0.0.1 and the name in the manual. Its file also has the key.
type serverCertificate struct{ file, pem string }

func newServerCertificate(t testing.TB) serverCertificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, err)
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "test"}, NotBefore: time.Now(), NotAfter: time.Now().AddDate(1, 0, 0),
		DNSNames: []string{"keys.example.org"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		IsCA: true, BasicConstraintsValid: true,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	must(t, err)
	private, err := x509.MarshalPKCS8PrivateKey(key)
	must(t, err)
	encode := func(kind string, der []byte) []byte { return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}) }
	c := serverCertificate{filepath.Join(t.TempDir(), "tls.pem"), string(encode("CERTIFICATE", der))}
	must(t, os.WriteFile(c.file, append(encode("PRIVATE KEY", private), c.pem...), 0o600))
	return c
}

// client returns a client that trusts the certificate, and speaks HTTP/1.1.
func (c serverCertificate) client(t testing.TB, address, token string) transit {
	over := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: x509.NewCertPool()}}
	over.TLSClientConfig.RootCAs.AppendCertsFromPEM([]byte(c.pem))
	t.Cleanup(over.CloseIdleConnections)
	return transit{&http.Client{Transport: over}, "https://" + address, token}
}

// openTransitPorts restarts each node with a Transit port, and returns the addresses.
func openTransitPorts(p *proctest.Cluster, c serverCertificate) map[*proctest.Node]string {
	const settings = "transit-listen: %s\napi-cert: %[2]s\napi-cert-key: %[2]s\nlog-level:"
	ports := map[*proctest.Node]string{}
	for _, n := range p.Nodes {
		ports[n] = proctest.FreeAddress(p.T)
		n.Stop()
		n.Reconfigure("log-level:", fmt.Sprintf(settings, ports[n], c.file))
		n.Restart()
	}
	return ports
}

// addToken returns the token of a new client with all rights to the mount transit.
func addToken(p *proctest.Cluster) string {
	return strings.TrimSpace(p.Nodectl(nil, "client", "add", "--name", "token", "--prefix", "transit/", "--verbs", "all",
		"--token", "--valid-for", "forever"))
}

// addSession adds a login with the same rights, logs in, and returns the session.
func addSession(p *proctest.Cluster, at transit) string {
	issuer := testissuer.New("ES256")
	must(p.T, os.WriteFile(p.Path("jwks.json"), issuer.JWKS(), 0o600))
	p.Nodectl(nil, "client", "add", "--name", "login", "--prefix", "transit/", "--verbs", "all", "--claim", "sub=job",
		"--issuer", testissuer.Name, "--audience", testissuer.Audience, "--issuer-keys", p.Path("jwks.json"))
	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		}
	}
	login := map[string]string{"role": "login", "jwt": issuer.Sign(testissuer.ClaimsOf("job"))}
	must(p.T, at.call(p.T.Context(), http.MethodPost, "auth/jwt/login", login, &answer))
	return answer.Auth.Token
}
