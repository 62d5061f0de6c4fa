package transit_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
)

// instant is a host and a custodian that do no work, so that only the handler is measured.
type instant struct {
	transit.Host
	noCluster
	key api.Key
}

func (i *instant) Authenticate(*http.Request, string) (transit.Identity, error) {
	return transit.Identity{Custodian: i}, nil
}

func (i *instant) KeyToUse(context.Context, string, api.Verb) (api.Key, error) { return i.key, nil }

func (i *instant) Sign(context.Context, string, []byte, crypto.SignerOpts) ([]byte, error) {
	return i.key.Versions[0].Public[:71], nil // as long as a signature
}

func (*instant) Encrypt(_ context.Context, _ string, plaintext, _ []byte) (api.EncryptResponse, error) {
	return api.EncryptResponse{Version: 1, Ciphertext: plaintext}, nil
}

func (*instant) Decrypt(_ context.Context, _ string, ciphertext, _ []byte) ([]byte, error) {
	return ciphertext, nil
}

// discarded is a ResponseWriter that keeps only the status.
type discarded struct {
	header http.Header
	status int
}

func (d *discarded) Header() http.Header         { return d.header }
func (d *discarded) WriteHeader(status int)      { d.status = status }
func (d *discarded) Write(p []byte) (int, error) { return len(p), nil }

func BenchmarkHandler(b *testing.B) {
	private, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	public, _ := x509.MarshalPKIXPublicKey(private.Public())
	versions := []api.KeyVersion{{Number: 1, State: api.VersionEnabled, Public: public}}
	handler := transit.NewShared(&instant{key: api.Key{Type: "ecdsa-p256", Newest: 1, Versions: versions}})
	page := b64(strings.Repeat("x", 4096))
	for _, c := range []struct{ operation, body string }{
		{"sign", object("input", make([]byte, 32), "prehashed", true)},
		{"encrypt", object("plaintext", page)},
		{"decrypt", object("ciphertext", "vault:v1:"+page)},
	} {
		b.Run(c.operation, func(b *testing.B) {
			body, w := strings.NewReader(c.body), &discarded{header: http.Header{}}
			r := httptest.NewRequest("PUT", "/v1/transit/"+c.operation+"/orders", body)
			r.Header = http.Header{"X-Vault-Token": {"t"}, "X-Vault-Request": {"true"}, "Content-Type": {"application/json"}}
			b.ReportAllocs()
			for b.Loop() {
				body.Reset(c.body)
				if handler.ServeHTTP(w, r); w.status != http.StatusOK {
					b.Fatal(w.status)
				}
			}
		})
	}
}
