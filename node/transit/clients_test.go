package transit_test

import (
	"context"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// overLimit is a custodian whose client has reached a limit.
type overLimit struct{ stub }

func (overLimit) Encrypt(_ context.Context, _ string, plaintext, _ []byte) (api.EncryptResponse, error) {
	if len(plaintext) == 0 {
		return api.EncryptResponse{Version: 1}, nil
	}
	return api.EncryptResponse{}, &api.Error{Code: api.CodeLimited, RetryAfterSeconds: 2.1}
}

func TestRetryAfter(t *testing.T) {
	const item = `{"plaintext":"YQ=="}`
	for _, body := range []string{item, `{"batch_input":[` + item + `]}`, `{"batch_input":[{"plaintext":""},` + item + `]}`} {
		w, r := httptest.NewRecorder(), httptest.NewRequest("PUT", "/v1/db/encrypt/k", strings.NewReader(body))
		transit.New(transit.Config{Custodian: overLimit{}}).ServeHTTP(w, r)
		if w.Code != 429 || w.Header().Get("Retry-After") != "3" {
			t.Errorf("%s: %d %v", body, w.Code, w.Header())
		}
	}
}

func TestProbesNeedNoToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		asked := 0
		handler := transit.New(transit.Config{Custodian: custodian.Recorded(stub{}, func(custodian.Use) { asked++ }), Token: "secret"})
		probe := withToken(t, handler, "")
		for second := 1; second <= 2; second++ {
			for _, path := range []string{"health", "health", "seal-status", "init", "leader"} {
				probe.must("GET sys/"+path, "")
			}
			if time.Sleep(time.Second); asked != second {
				t.Errorf("the cluster was asked %d times in %d seconds", asked, second)
			}
		}
		probe.refuses("GET sys/mounts", "", 403, "does not match this agent's token")
		probe.refuses("GET sys/health/keys/k", "", 403, "does not match this agent's token")
	})
}
