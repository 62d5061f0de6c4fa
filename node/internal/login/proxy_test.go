package login

import (
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
)

func TestFetchThroughAProxy(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("/keys", func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, "keys"+r.Header.Get("Proxy-Authorization"))
	})
	mux.Handle("/moved", http.RedirectHandler("/keys", http.StatusFound))
	mux.HandleFunc("/large", func(w http.ResponseWriter, _ *http.Request) { w.Write(make([]byte, 2*maxSetSize)) })
	mux.HandleFunc(discoveryPath, func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"issuer": "i", "jwks_uri": "https://127.0.0.2:1/keys"}`)
	})
	issuer := httptest.NewUnstartedServer(mux)
	issuer.Config.ErrorLog = log.New(io.Discard, "", 0)
	issuer.StartTLS()
	defer issuer.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.Certificate().Raw}), 0o600)

	// The issuer is reachable at this address only through the proxy, whose user name selects its behaviour.
	const hidden = "https://127.0.0.1:1"
	var tunnels atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Authorization", r.Header.Get("Proxy-Authorization"))
		user, password, _ := r.BasicAuth()
		conn, _, _ := http.NewResponseController(w).Hijack()
		defer conn.Close()
		switch user {
		case "refuses":
			fmt.Fprintf(conn, "HTTP/1.1 407 wrong password %s\r\n\r\n", password)
		default:
			tunnels.Add(1)
			upstream, _ := net.Dial("tcp", issuer.Listener.Addr().String())
			defer upstream.Close()
			io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
			go io.Copy(upstream, conn)
			io.Copy(conn, upstream)
		}
	}))
	defer proxy.Close()
	defer func() { proxyFor = http.ProxyFromEnvironment }()

	for _, row := range []struct {
		user, ca string
		source   keySource
		failure  string
		tunnels  int32
	}{
		{"works", ca, keySource{address: hidden + "/keys"}, "", 1},
		{"works", "", keySource{address: hidden + "/keys"}, "certificate", 1},
		{"works", ca, keySource{address: issuer.URL + "/moved"}, "status 302", 1},
		{"works", ca, keySource{address: issuer.URL + "/large"}, "longer than", 1},
		{"works", ca, keySource{address: hidden + discoveryPath, issuer: "i"}, "jwks-hosts does not allow", 1},
		{"refuses", ca, keySource{address: issuer.URL + "/keys"}, "the proxy responded with HTTP status 407", 0},
		{"is down", ca, keySource{address: issuer.URL + "/keys"}, "cannot connect to the proxy", 0},
	} {
		host := proxy.Listener.Addr().String()
		if row.user == "is down" {
			host = "127.0.0.1:1"
		}
		proxyFor = http.ProxyURL(&url.URL{Scheme: "http", Host: host, User: url.UserPassword(row.user, "hunter2")})
		tunnels.Store(0)
		content, _, err := JWKS{CAFile: row.ca}.fetchSet(t.Context(), row.source)
		wantError(t, fmt.Sprint(row), err, row.failure)
		if (err == nil && string(content) != "keys") || tunnels.Load() != row.tunnels {
			t.Errorf("%v: got %q through %d tunnels", row, content, tunnels.Load())
		}
		if strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("%v: the error contains the password: %v", row, err)
		}
	}
}

// Go reads the variables once, so the test runs in a process of its own.
func TestTheEnvironmentSelectsTheProxy(t *testing.T) {
	const proxy = "http://proxy.test:3128"
	if os.Getenv("HTTPS_PROXY") != proxy {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = []string{"HTTPS_PROXY=" + proxy, "NO_PROXY=inside.test"}
		if output, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
		return
	}
	for address, want := range map[string]bool{"https://outside.test/": true, "https://inside.test/": false} {
		if got, err := proxyFor(httptest.NewRequest(http.MethodGet, address, nil)); err != nil || (got != nil) != want {
			t.Errorf("%s: proxy %v, %v", address, got, err)
		}
	}
}
