package vault_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent/internal/agenttest"
	"github.com/keycustodian/keycustodian/node/agent/vault"
)

// The agent of each release and this one get the same requests: every path with every key type and every field.
// Both use one cluster, so most results can be compared by their values.
func TestReleasedAgentAnswersAlike(t *testing.T) {
	t.Parallel()
	agenttest.ForEachRelease(t, releasetest.Transit, func(t *testing.T, released *agenttest.Released, tally agenttest.Tally) {
		vault.Released{
			Custodian: released.Custodian, Sockets: released.Sockets, Differs: tally.Add,
			AcceptsCapitals: released.Release.Has(t, "fsm/spelling.go", "fsm/key_names.go"),
			Create:          func(name string, of keytype.Type) { released.Create(name, of) },
		}.Compare(t, agenttest.KeyTypes())
	})
}
