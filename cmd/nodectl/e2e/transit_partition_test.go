package e2e

import (
	"crypto/rand"
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// serveTLS serves handler on a loopback port, and returns the address.
func serveTLS(t *testing.T, certificate serverCertificate, handler http.Handler) string {
	pair, err := tls.LoadX509KeyPair(certificate.file, certificate.file)
	must(t, err)
	server := httptest.NewUnstartedServer(handler)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{pair}}
	server.StartTLS()
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

// The nodes are on a network in memory, which can be partitioned. nginx reaches each through a proxy.
func TestCutOffNodeBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx")
	t.Parallel()
	cluster, certificate := nodetest.StartWith(t, 3, nodetest.Options{Transit: true}), newServerCertificate(t)
	token := api.ClientTokenPrefix + rand.Text() + rand.Text()
	must(t, cluster.Leader().ProposeAs(t.Context(), cluster.Operators[0].Public().Fingerprint(), &fsm.ClientAdd{
		Name: "app", Role: fsm.RoleUser, Prefixes: []string{"transit/"}, Verbs: fsm.AllVerbs,
		Auth: fsm.AuthToken, Fingerprint: fsm.TokenFingerprint(cluster.Leader().Cluster(), token),
	}))
	var nodes []string
	for _, m := range cluster.Members {
		target, err := url.Parse(m.TransitURL())
		must(t, err)
		proxy := httputil.NewSingleHostReverseProxy(target)
		proxy.Transport = cluster.TransitClient("127.0.3.1").Transport
		nodes = append(nodes, serveTLS(t, certificate, proxy))
	}
	address, _ := startBalancer(t, nodes, certificate, nil)
	c := certificate.client(t, address, token)
	must(t, c.call(t.Context(), http.MethodPost, "transit/keys/k", map[string]string{"type": "ecdsa-p256"}, nil))
	sign := func(input string) (version int) {
		t.Helper()
		var response struct {
			Data struct {
				Version int `json:"key_version"`
			}
		}
		must(t, c.call(t.Context(), http.MethodPost, "transit/sign/k", map[string]string{"input": input}, &response))
		return response.Data.Version
	}
	signFor := func(duration time.Duration) {
		t.Helper()
		for start, pace := time.Now(), time.Tick(50*time.Millisecond); time.Since(start) < duration; <-pace {
			sign("YQ==")
		}
	}
	cutOff := func(isolated *nodetest.Member) {
		for _, m := range cluster.Members {
			if m != isolated {
				cluster.Network.Partition(m.Host, isolated.Host)
			}
		}
	}

	signFor(time.Second)
	cutOff(cluster.Leader())
	signFor(3 * time.Second) // the other nodes elect a leader
	const rotations = 3      // nginx sends one to each node first
	for range rotations {
		must(t, c.call(t.Context(), http.MethodPost, "transit/keys/k/rotate", struct{}{}, nil))
	}
	signFor(time.Second)
	for range 9 {
		if version := sign("YQ=="); version != 1+rotations {
			t.Errorf("signed with version %d after %d rotations", version, rotations)
		}
	}

	for _, m := range cluster.Members {
		cutOff(m)
	}
	signFor(4 * time.Second)
	sign(strings.Repeat("YWFh", 50_000)) // the repeated request has the whole body
}

// nginx repeats a request without requiring a quorum only if a node has refused it, and never repeats a rotation so.
func TestFallbackBehindNginx(t *testing.T) {
	testtier.Programs(t, "nginx")
	t.Parallel()
	certificate := newServerCertificate(t)
	var performed atomic.Int32
	node := serveTLS(t, certificate, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Vault-Inconsistent") == "require-quorum" && strings.Contains(r.URL.Path, "cut-off") {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		performed.Add(1)
		if strings.Contains(r.URL.Path, "outcome-unknown") {
			w.WriteHeader(http.StatusGatewayTimeout)
		}
	}))
	address, _ := startBalancer(t, []string{node, node, proctest.FreeAddress(t)}, certificate, nil)
	for path, succeeds := range map[string]bool{
		"sign/cut-off": true, "keys/outcome-unknown/config": false, "keys/outcome-unknown/rotate": false,
	} {
		for range 3 { // each node is tried first once
			performed.Store(0)
			err := certificate.client(t, address, "").call(t.Context(), http.MethodPost, "transit/"+path, nil, nil)
			if (err == nil) != succeeds || performed.Load() != 1 {
				t.Errorf("%s was performed %d times: %v", path, performed.Load(), err)
			}
		}
	}
}
