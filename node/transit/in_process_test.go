package transit_test

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
)

// Programs that speak Vault's API can make, use and rotate the keys of an embedded node.
func TestServeVault(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		handler := transit.New(transit.Config{Custodian: custodian.FromClient(nodetest.Start(t, 1).Members[0].Client())})
		ask := func(path, body string, status int) map[string]any {
			t.Helper()
			w := httptest.NewRecorder()
			handler.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v1/transit/"+path, strings.NewReader(body)))
			var content struct{ Data map[string]any }
			if err := json.NewDecoder(w.Body).Decode(&content); err != nil && err != io.EOF || w.Code != status {
				t.Fatalf("%s: %d %s, %v, want %d", path, w.Code, w.Body, err, status)
			}
			return content.Data
		}
		const plaintext = "c2VjcmV0"
		ask("keys/rows", "", http.StatusOK)
		sealed, _ := ask("encrypt/rows", `{"plaintext":"`+plaintext+`"}`, http.StatusOK)["ciphertext"].(string)
		ask("keys/rows/rotate", "", http.StatusOK)
		if got := ask("decrypt/rows", `{"ciphertext":"`+sealed+`"}`, http.StatusOK)["plaintext"]; !strings.HasPrefix(sealed, "vault:v1:") || got != plaintext {
			t.Errorf("%s decrypts to %v", sealed, got)
		}
		ask("keys/rows/config", `{"min_decryption_version":2}`, http.StatusOK)
		ask("decrypt/rows", `{"ciphertext":"`+sealed+`"}`, http.StatusBadRequest)
		ask("keys/rows/config", `{"min_decryption_version":1}`, http.StatusOK)
		ask("decrypt/rows", `{"ciphertext":"`+sealed+`"}`, http.StatusOK)
		ask("encrypt/none", `{"plaintext":"`+plaintext+`"}`, http.StatusBadRequest)
	})
}
