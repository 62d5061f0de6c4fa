package keys_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

func TestTransitAtANodeThatIsCutOffSaysToTryAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := startKeysFixture(t, nodetest.Options{})
		for _, name := range []string{"app/on", "app/off", "app/gone"} {
			f.create(name, hsm.ECDSAP256)
		}
		clustertest.Must(f.t, clustertest.ErrOf(f.leader.Client().KeyDisable(t.Context(), api.KeyRequest{Key: "app/off"})))
		clustertest.Must(f.t, clustertest.ErrOf(f.leader.Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "app/gone"})))
		f.settle()
		custodians := []custodian.Custodian{custodian.FromClient(clustertest.Dial(f.Cluster, f.app, f.follower)), custodian.FromClient(f.follower.Client())}
		want := func(status int, key, more string) {
			t.Helper()
			for i, custodian := range custodians {
				w := httptest.NewRecorder()
				request := httptest.NewRequest(http.MethodPost, "/v1/app/sign/"+key, strings.NewReader(`{"input":"eA=="`+more+`}`))
				if transit.New(transit.Config{Custodian: custodian}).ServeHTTP(w, request); w.Code != status {
					t.Errorf("custodian %d, %s%s: %d, want %d: %s", i, key, more, w.Code, status, w.Body)
				}
			}
		}
		wantRefused := func(status int) {
			t.Helper()
			want(http.StatusOK, "on", "")
			want(status, "on", `,"key_version":2`)
			for _, key := range []string{"off", "gone", "new"} {
				want(status, key, "")
			}
		}
		wantRefused(http.StatusBadRequest)
		f.cutOff(f.follower)
		f.must(api.KeyEnable, api.KeyRequest{Key: "app/off"})
		wantRefused(http.StatusServiceUnavailable)
	})
}
