package verbs

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestAFailedDealIsNotTakenForARekey(t *testing.T) {
	t.Parallel()
	done := api.Ceremony{ReplacesDKEK: true, State: api.CeremonyDone}
	lost := api.Ceremony{ReplacesDKEK: true, State: api.CeremonyFailed, Outcome: "lost"}
	other := api.Ceremony{Kind: "rewrap", State: api.CeremonyFailed}
	if got := failedDealWarning([]api.Ceremony{other, lost, done}); !strings.Contains(got, "not replaced; to retry, run nodectl dkek rekey --before FILE") {
		t.Errorf("after a failure: %q", got)
	}
	if got := failedDealWarning([]api.Ceremony{other, done, lost}); got != "" {
		t.Errorf("after a success: %q", got)
	}
	if got := rekeyFailureHint(other); strings.Contains(got, "--before") {
		t.Errorf("for a later step: %q", got)
	}
}
