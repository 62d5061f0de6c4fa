package login

import (
	"context"
	"encoding/pem"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func TestWhichAddressesAreAllowed(t *testing.T) {
	j := JWKS{Hosts: []string{"a.test", "B.test:6443", "[::1]:8443"}}
	wantError(t, "good hosts", j.CheckHosts(), "")
	for address, want := range map[string]bool{
		"https://A.test/keys": true, "https://a.test:443": true, "https://b.test:6443/": true,
		"https://[::1]:8443": true,
		"http://a.test:443":  false, "https://a.test:8443": false, "https://b.test": false, "https://x.a.test": false,
		"https://a.test.x.test": false, "https://a.test@x.test": false, "https://user@a.test": false, "": false,
	} {
		if j.allows(address) != want || (JWKS{}).allows(address) {
			t.Errorf("%q: want %t, and false by default", address, want)
		}
	}
	for _, host := range []string{"", "https://a.test", "a.test/keys", "*.test", "a.test:x", "u@a.test", ":443"} {
		wantError(t, host, JWKS{Hosts: []string{host}}.CheckHosts(), "must be HOST")
	}
}

func TestFetchOverTLS(t *testing.T) {
	issuer, mux := testissuer.New("ES256"), http.NewServeMux()
	mux.Handle("/keys", issuer)
	mux.Handle("/moved", http.RedirectHandler("/keys", http.StatusFound))
	mux.HandleFunc("/large", func(w http.ResponseWriter, _ *http.Request) { w.Write(make([]byte, 2*maxSetSize)) })
	mux.HandleFunc("/page", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "<html>") })
	server := httptest.NewUnstartedServer(mux)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600)
	var state setState
	for _, row := range [][3]string{
		{"/keys", ca, ""}, {"/keys", "", "certificate"},
		{"/keys", ca + "x", "jwks-ca"}, {"/keys", os.DevNull, "no PEM certificate"},
		{"/moved", ca, "status 302"}, {"/large", ca, "longer than"}, {"/page", ca, "not a JWK set"},
	} {
		wantError(t, row[0], New(localtest.New(t), JWKS{CAFile: row[1]}).fetchInto(&state, keySource{address: server.URL + row[0]}), row[2])
	}
	if len(state.keys) != 1 || issuer.Fetches.Load() != 1 {
		t.Errorf("%d keys after %d fetches", len(state.keys), issuer.Fetches.Load())
	}
}

type slowIssuer struct {
	*testissuer.Issuer
	delay time.Duration
}

func (s *slowIssuer) RoundTrip(r *http.Request) (*http.Response, error) {
	select {
	case <-time.After(s.delay):
		return s.Issuer.RoundTrip(r)
	case <-r.Context().Done():
		return nil, context.Cause(r.Context())
	}
}

func TestASlowIssuerDelaysOnlyUnknownKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		issuer := &slowIssuer{testissuer.New("ES256"), 2 * time.Second}
		l := New(localtest.New(t), JWKS{Hosts: []string{"issuer.test"}, Transport: issuer})
		binding := &fsm.LoginBinding{JWKSURL: testissuer.Name}
		right, _ := parseJWT(issuer.Sign(nil))
		wrong, _ := parseJWT(testissuer.New("ES256").Sign(nil))
		impatient, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		l.verifySignature(impatient, binding, wrong)
		_, err := l.verifySignature(t.Context(), binding, right)
		wantError(t, "after a caller hung up", err, "")

		time.Sleep(minFetchInterval)
		issuer.delay = time.Hour
		began, done := time.Now(), make(chan error)
		for range 20 {
			go func() { _, err := l.verifySignature(t.Context(), binding, wrong); done <- err }()
		}
		synctest.Wait()
		if _, err := l.verifySignature(t.Context(), binding, right); err != nil || time.Since(began) != 0 {
			t.Errorf("a known key: %v after %v", err, time.Since(began))
		}
		for range 20 {
			if err := <-done; err != errUnverified || time.Since(began) != fetchTimeout {
				t.Errorf("an unknown key: %v after %v", err, time.Since(began))
			}
		}
	})
}
