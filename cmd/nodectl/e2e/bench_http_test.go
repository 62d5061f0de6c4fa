package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// verbs are the requests of a plain net/http caller with one connection.
type verbs struct{ sign, create caller }

// posts returns a caller that sends the same bytes each time, and looks for a text in the answer.
func posts[Body any](to transit, path string, body Body, want string) caller {
	content, _ := json.Marshal(body) // it has only strings, bytes and booleans
	return func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, to.url+"/v1/"+path, bytes.NewReader(content))
		if err != nil {
			return err
		}
		request.Header.Set("Content-Type", api.TypeJSON)
		if path == "keys" {
			var id [16]byte
			rand.Read(id[:])
			request.Header.Set(api.HeaderRequest, hex.EncodeToString(id[:]))
		}
		answer, err := to.do(request)
		if err == nil && !bytes.Contains(answer, []byte(want)) {
			err = fmt.Errorf("%s has no result: %s", path, answer)
		}
		return err
	}
}

// verbsAt returns the requests of the nodes' own API, as alice.
func (p *benchCluster) verbsAt(b *testing.B, n *proctest.Node) verbs {
	template := &x509.Certificate{}
	own, err := x509.CreateCertificate(rand.Reader, template, template, p.Key.Public(), p.Key)
	must(b, err)
	over := &http.Transport{TLSClientConfig: &tls.Config{
		InsecureSkipVerify: true, Certificates: []tls.Certificate{{Certificate: [][]byte{own}, PrivateKey: p.Key}},
	}}
	b.Cleanup(over.CloseIdleConnections)
	to := transit{http: &http.Client{Transport: over}, url: "https://" + n.Addr}
	return verbs{
		sign: posts(to, "key/sign", signRequest(signingKey, 1), `"signatures"`),
		create: func(ctx context.Context) error {
			return posts(to, "keys", api.KeyCreateRequest{Name: p.names.next(), Type: "ecdsa-p256"}, "ecdsa-p256")(ctx)
		},
	}
}

// transitVerbs returns the requests of Vault's Transit API.
func transitVerbs(to transit, names *keyNames) verbs {
	sign := struct {
		Input     []byte `json:"input"`
		Prehashed bool   `json:"prehashed"`
	}{benchDigest[:], true}
	return verbs{
		sign: posts(to, "transit/sign/signs", sign, `"vault:v1:`),
		create: func(ctx context.Context) error {
			return posts(to, "transit/keys/"+names.next(), map[string]string{"type": "ecdsa-p256"}, "ecdsa-p256")(ctx)
		},
	}
}

// agentClient returns a client of that API at the agent with this folder.
func agentClient(dir string) transit {
	over := &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", filepath.Join(dir, "vault"))
	}}
	return transit{http: &http.Client{Transport: over}, url: "http://localhost"}
}

func (o *openBao) verbsAt(n *baoNode) verbs { return transitVerbs(o.client(n), &o.names) }
