package api_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// viaAgent sends requests to an agent that reaches one member.
type viaAgent struct {
	custodian custodian.Custodian
	member    api.Endpoint
}

func (v viaAgent) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	transit.New(transit.Config{Custodian: v.custodian}).ServeHTTP(w, r.WithContext(client.WithMember(r.Context(), v.member)))
	return w.Result(), nil
}

func TestAStaleStateDecidesNothing(t *testing.T) {
	testtier.Long(t)
	for _, via := range []string{"port", "agent", "embedded"} {
		t.Run(via, func(t *testing.T) {
			run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
				f.at = f.Follower()
				f.Network.Delay(f.Leader().Host, f.at.Host, 20*time.Millisecond) // so that it lags
				at := api.Endpoint{ID: f.at.ID().String(), Address: f.at.Addr(), Fingerprint: f.at.Fingerprint().String()}
				switch via {
				case "agent":
					f.http = &http.Client{Transport: viaAgent{custodian.FromClient(f.Client()), at}}
				case "embedded":
					f.http = &http.Client{Transport: viaAgent{custodian.FromClient(f.at.Client()), at}}
				}
				checkStaleState(t, f)
			})
		})
	}
}

func checkStaleState(t *testing.T, f *transitFixture) {
	const warning, trim = "may not be the newest", `{"min_available_version":1}`
	const config = `{"deletion_allowed":false,"min_encryption_version":1}`
	token := f.token("rewrapper", "a/", fsm.Encrypt|fsm.Decrypt, 0)
	old := withField("ciphertext", f.want(200, token, "PUT a/encrypt/aes", plaintext))
	batch := `{"batch_input":[` + strings.Repeat(old+",", 39) + old + "]}"
	for version := 2; version <= 4; version++ {
		_, err := f.Leader().Client().KeyRotate(client.WithRequestID(t.Context(), fsm.RequestID{byte(version)}), api.KeyRequest{Key: "a/aes"})
		clustertest.Must(t, err)
		got := f.want(200, token, "PUT a/rewrap/aes", batch)
		if strings.Count(got, fmt.Sprintf("vault:v%d:", version)) != 40 || strings.Contains(got, warning) {
			t.Errorf("after the rotation to version %d: %.200s", version, got)
		}
	}
	f.want(200, token, "PUT a/rewrap/aes", `{"key_version":2,`+old[1:], "vault:v2:")
	f.want(200, f.owner, "PUT a/keys/aes/config", config)
	f.want(200, f.owner, "PUT a/keys/aes/trim", trim)
	const outdated = "may be outdated"
	wantCount(t, f.want(200, f.owner, "GET a/keys/aes", ""), outdated, 0)
	for _, m := range f.Members {
		if m != f.at {
			f.Network.Partition(m.Host, f.at.Host)
		}
	}
	virtualtime.Sleep(10 * time.Millisecond)                                         // or the last confirmation would be of this very instant
	for _, limit := range []time.Duration{2 * time.Second, 100 * time.Millisecond} { // before and after it notices
		began := time.Now()
		if f.want(200, token, "PUT a/rewrap/aes", batch, "vault:v4:", warning); time.Since(began) > limit {
			t.Errorf("without a majority, rewrap took %s of virtual time", time.Since(began))
		}
		virtualtime.Sleep(20 * time.Second)
	}
	f.want(503, f.owner, "PUT a/keys/aes/config", config)
	f.want(503, f.owner, "PUT a/keys/aes/trim", trim)
	f.want(200, f.owner, "GET a/keys/aes", "", outdated)
	f.want(200, f.owner, "PUT a/keys/aes", "{}", outdated)
}

// withConsistency adds the header X-Vault-Inconsistent to each request.
type withConsistency struct {
	http.RoundTripper
	value string
}

func (c withConsistency) RoundTrip(r *http.Request) (*http.Response, error) {
	r.Header.Set("X-Vault-Inconsistent", c.value)
	return c.RoundTripper.RoundTrip(r)
}

func TestACutOffNodeRefusesRequestsThatRequireAQuorum(t *testing.T) {
	for _, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			run(t, 3, nodetest.Options{}, func(t *testing.T, f *transitFixture) {
				if f.at = f.Follower(); role == "leader" {
					f.at = f.Leader()
				}
				direct := f.http.Transport
				want := func(status int, value string) {
					t.Helper()
					f.http = &http.Client{Transport: withConsistency{direct, value}}
					f.want(status, f.owner, "PUT a/sign/ec", input)
				}
				virtualtime.Sleep(5 * time.Second)
				want(200, "require-quorum")
				for _, m := range f.Members {
					if m != f.at {
						f.Network.Partition(m.Host, f.at.Host)
					}
				}
				virtualtime.Sleep(3 * time.Second)
				want(503, "require-quorum")
				for _, value := range []string{"", "fail", "forward-active-node", "await-state"} { // those of Vault's clients
					want(200, value)
				}
			})
		})
	}
}
