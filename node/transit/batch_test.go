package transit_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
)

// striking is a custodian that returns each ciphertext as its plaintext, but refuses those that are "bad".
type striking struct {
	noCluster
	code  api.Code
	asked atomic.Int32
}

func (c *striking) Decrypt(_ context.Context, _ string, ciphertext, _ []byte) ([]byte, error) {
	if c.asked.Add(1); string(ciphertext) == "bad" {
		return nil, &api.Error{Code: c.code, Message: "it struck"}
	}
	return ciphertext, nil
}

func ciphertexts(count, version int, text string) []any {
	return slices.Repeat([]any{map[string]any{"ciphertext": fmt.Sprintf("vault:v%d:%s", version, b64(text))}}, count)
}

// What was done for the other items is returned if a limit, a rule or an outage strikes in the
// middle. The custodians are not asked for each of hundreds of items that fail alike, except where
// each has its own approvals, and those of another version are still done.
func TestBatchIsStruck(t *testing.T) {
	t.Parallel()
	for code, status := range map[api.Code]int{api.CodeLimited: 429, api.CodeUnapproved: 403, api.CodeUnavailable: 503, api.CodeTimeout: 504} {
		custodian := &striking{code: code}
		s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: custodian})}
		items := slices.Concat(ciphertexts(3, 1, "good"), ciphertexts(1, 2, "bad"), ciphertexts(3, 2, "good"),
			ciphertexts(500, 3, "bad"), ciphertexts(3, 1, "good"))
		got, content := s.ask("PUT db/decrypt/app", object("batch_input", items))
		if asked := int(custodian.asked.Load()); got != status || (asked == len(items)) != (code == api.CodeUnapproved) {
			t.Errorf("%s: status %d after %d of %d items", code, got, asked, len(items))
		}
		for i, result := range content["data"].(map[string]any)["batch_results"].([]any) {
			good := i < 3 || i > 3 && i < 7 || i >= 507
			if result := result.(map[string]any); (result["plaintext"] == b64("good")) != good || (result["error"] == nil) != good {
				t.Fatalf("%s: item %d: %v", code, i, result)
			}
		}
		s.must("PUT db/decrypt/app", object("batch_input", items, "partial_failure_response_code", 200))
		s.refuses("PUT db/decrypt/app", object("batch_input", ciphertexts(2, 1, "bad"), "partial_failure_response_code", 200), status, "it struck")
	}
}
