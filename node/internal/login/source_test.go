package login

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func TestADiscoveryAddressMayLackItsPath(t *testing.T) {
	for given, want := range map[string]string{
		"": discoveryPath, "/": discoveryPath, discoveryPath: discoveryPath, "/id/a%2Fb/": "/id/a%2Fb" + discoveryPath,
		"/v2?p=1": "/v2" + discoveryPath + "?p=1", discoveryPath + "?p=1": discoveryPath + "?p=1",
	} {
		if got := sourceOf(&fsm.LoginBinding{DiscoveryURL: testissuer.Name + given}); got.address != testissuer.Name+want {
			t.Errorf("%q gives %s", given, got.address)
		}
	}
}

// pages answers each address once, in memory.
type pages map[string]string

func (p pages) RoundTrip(r *http.Request) (*http.Response, error) {
	answer := httptest.NewRecorder()
	if p[r.URL.String()] == "" {
		answer.WriteHeader(http.StatusNotFound)
	}
	answer.WriteString(p[r.URL.String()])
	delete(p, r.URL.String())
	return answer.Result(), nil
}

func document(issuer, keys string) string {
	return fmt.Sprintf(`{"issuer":%q,"jwks_uri":%q}`, issuer, keys)
}

func TestDiscoveryLeadsOnlyToAllowedHosts(t *testing.T) {
	const name, keys, other = testissuer.Name, "https://keys.test/k", "https://other.test/k"
	issuer, node, hosts := testissuer.New("ES256"), localtest.New(t), []string{"issuer.test", "keys.test"}
	source, set := keySource{name + discoveryPath, name}, string(issuer.JWKS())
	for content, refusal := range map[string]string{
		document(name, keys):                     "",
		document(name+"/", keys):                 `is for issuer "https://issuer.test/"`,
		document(name, other):                    "does not allow other.test:443",
		document(name, "http://keys.test:443/k"): "https URL",
		document(name, keys+"2"):                 `/k2": the server responded with HTTP status 404`,
		set:                                      "invalid discovery document",
	} {
		web := pages{source.address: content, keys: set, other: set}
		wantError(t, content, New(node, JWKS{Hosts: hosts, Transport: web}).fetchInto(&setState{}, source), refusal)
		if web[other] == "" {
			t.Error("a host was asked that is not allowed")
		}
	}

	signed, _ := parseJWT(issuer.Sign(nil))
	fromDisk := func(iss string, hosts []string) error {
		binding := &fsm.LoginBinding{Issuer: iss, DiscoveryURL: name}
		_, err := New(node, JWKS{Hosts: hosts, Transport: pages{}}).verifySignature(t.Context(), binding, signed)
		return err
	}
	wantError(t, "after a restart", fromDisk(name, hosts), "")
	wantError(t, "for another issuer", fromDisk(other, hosts), "cannot verify")
	wantError(t, "without the host of the keys", fromDisk(name, hosts[:1]), "cannot verify")
	wantError(t, "without the host of the document", fromDisk(name, hosts[1:]), "cannot verify")
}

func FuzzDiscover(f *testing.F) {
	f.Add(document("i", "https://a.test/keys"))
	f.Add(document("i", "https://a.test@b.test"))
	f.Fuzz(func(t *testing.T, content string) {
		if address, err := (JWKS{Hosts: []string{"a.test"}}).parseDiscovery([]byte(content), "i"); err == nil {
			r, err := http.NewRequest(http.MethodGet, address, nil)
			if err != nil || r.URL.Scheme != "https" || !strings.EqualFold(r.URL.Hostname(), "a.test") {
				t.Fatalf("%q is allowed: %v", address, err)
			}
		}
	})
}
