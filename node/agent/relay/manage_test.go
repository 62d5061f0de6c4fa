package relay

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// The token runs in the relay, which does not know the agent's flags.
func TestAgentThatKeepsKeysRefusesARelay(t *testing.T) {
	r := newRig(t)
	r.server.DenyDelete = true
	if _, err := r.DeleteKey(t.Context(), "app/a@1"); !hasCode(err, api.CodeNotAllowed) {
		t.Errorf("got %v, want a refusal", err)
	}
}
