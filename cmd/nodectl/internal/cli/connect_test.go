package cli

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestAnOpenCeremonyIsNotCalledDone(t *testing.T) {
	t.Parallel()
	for state, done := range map[string]bool{api.CeremonyOpen: false, api.CeremonyDone: true} {
		var said strings.Builder
		s := &Session{App: &App{Streams: Streams{Err: &said}}}
		s.sayAuditPending(&api.Ceremony{State: state, AuditPending: true})
		if text := said.String(); !strings.Contains(text, "audit sink fails") || strings.Contains(text, "this is done") != done {
			t.Errorf("%s: %s", state, text)
		}
	}
}
