package describe

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestAVersionShowsItsMark(t *testing.T) {
	if got := VersionState(api.KeyVersion{State: api.VersionDisabled, Mark: "x"}); !strings.HasPrefix(got,
		"disabled with the mark x, ") {
		t.Error(got)
	}
}

func TestAnOpenCeremonyIsNotCalledDone(t *testing.T) {
	t.Parallel()
	for state, done := range map[string]bool{api.CeremonyOpen: false, api.CeremonyDone: true} {
		text := strings.Join(ResponseNotes(client.Answer{CeremonyState: state, AuditPending: true}, true), "")
		if !strings.Contains(text, "audit sink is failing") || strings.Contains(text, "the request succeeded") != done {
			t.Errorf("%s: %s", state, text)
		}
	}
}
