package clustercmd

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestStatusIsRejectedWithoutProofOfKey(t *testing.T) {
	honest := newTeller(t, "honest")
	noTLS := httptest.NewServer(http.NotFoundHandler())
	defer noTLS.Close()
	w := &NodeProbe{Endpoint: api.Endpoint{Address: noTLS.Listener.Addr().String()}}
	if err := roundOf(t, honest).verifyAndStoreStatus(t.Context(), w, honest.says.Load()); err == nil || w.status != nil {
		t.Errorf("the status was accepted as that of %q: %v", w.Name, err)
	}
}
