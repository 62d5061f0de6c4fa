package keys_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// A program behind the agent is refused for each cause in docs/integration/agent.md. When the cause is gone, it signs again
// without a restart of the agent.
func TestARefusedProgramWorksAgain(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		transit := transit.New(transit.Config{Custodian: custodian.FromClient(clustertest.Dial(f.Cluster, f.app, f.Members...))})
		signs := func(key string, status int, says string) {
			t.Helper()
			time.Sleep(time.Minute)
			w := httptest.NewRecorder()
			transit.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v1/app/sign/"+key, strings.NewReader(`{"input":"eA=="}`)))
			if w.Code != status || !strings.Contains(w.Body.String(), says) {
				t.Fatalf("%s: %d %s, want %d and %q", key, w.Code, w.Body, status, says)
			}
		}
		rights := func(prefix string, verbs ...api.Verb) {
			f.must(api.ClientSet, api.ClientSetRequest{Client: f.app.Name, Prefixes: []string{prefix}, Verbs: verbs})
		}
		for _, key := range []string{"first", "second"} {
			works := func() { t.Helper(); signs(key, http.StatusOK, "vault:v1:") }
			signs(key, http.StatusBadRequest, "not found")
			f.create("app/"+key, hsm.ECDSAP256)
			works()

			rights("app/", "list")
			signs(key, http.StatusForbidden, "permission denied")
			rights("app/", "list", "sign")
			works()

			rights("other/", "list", "sign")
			signs(key, http.StatusForbidden, "permission denied")
			rights("app/", "list", "sign")
			works()

			f.must(api.KeyDisable, api.KeyRequest{Key: "app/" + key})
			signs(key, http.StatusBadRequest, "")
			f.must(api.KeyEnable, api.KeyRequest{Key: "app/" + key})
			works()

			for _, m := range f.Members {
				m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
			}
			signs(key, http.StatusServiceUnavailable, "")
			f.leader.Device.Heal()
			works()
			for _, m := range f.Members {
				m.Device.Heal()
			}
		}
	})
}
