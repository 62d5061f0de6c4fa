package e2e

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestTokenClients(t *testing.T) {
	testtier.Long(t)
	dir := filepath.Join(t.TempDir(), "d")
	d := proctest.StartDev(t, realBinary(t), dir, "--nodes", "1")
	read := func(path string) string {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(content)
	}
	variable := func(name string) string {
		_, rest, _ := strings.Cut(read(d.Path("transit.env")), "export "+name+"=")
		return strings.Fields(rest)[0]
	}
	readsKey := func(what, token string, want int) {
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM([]byte(read(variable("VAULT_CACERT"))))
		transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}
		request, _ := http.NewRequestWithContext(t.Context(), "GET", variable("VAULT_ADDR")+"/v1/transit/keys/k", nil)
		request.Header.Set("X-Vault-Token", token)
		answer, err := transport.RoundTrip(request)
		if err != nil || answer.StatusCode != want {
			t.Fatalf("%s: %v, %v", what, answer, err)
		}
		answer.Body.Close()
	}
	d.Must("key", "create", "transit/k", "--type", "aes-256")
	d.Interrupt()
	d = proctest.StartDev(t, d.Program, dir, "--transit")
	first := variable("VAULT_TOKEN")
	readsKey("in a folder that had no port", first, http.StatusOK)

	d.Interrupt()
	if err := os.Rename(dir, dir+"2"); err != nil {
		t.Fatal(err)
	}
	d = proctest.StartDev(t, d.Program, dir+"2")
	readsKey("after a move", first, http.StatusOK)

	d.Must("client", "remove", "transit")
	d.Interrupt()
	d = proctest.StartDev(t, d.Program, d.Dir, "--transit")
	readsKey("the removed token", first, http.StatusForbidden)
	readsKey("its successor", variable("VAULT_TOKEN"), http.StatusOK)

	said := strings.Fields(d.Must("client", "new", "--token", "--out", d.Path("own.token")))
	file := fmt.Appendf(nil, "clients: {own: {auth: token, fingerprint: %s, ends: 2999-01-01, "+
		"prefixes: [transit/], verbs: all}}\nversion: 1", said[len(said)-1])
	if err := os.WriteFile(d.Path("own.yaml"), file, 0o600); err != nil {
		t.Fatal(err)
	}
	d.Must("apply", d.Path("own.yaml"), "--yes")
	readsKey("a token from a file", read(d.Path("own.token")), http.StatusOK)
	scripts(t, d, "testdata/tokens")
}
