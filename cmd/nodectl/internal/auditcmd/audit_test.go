package auditcmd

import (
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestParseMoment(t *testing.T) {
	now := time.Date(2026, 1, 8, 12, 0, 0, 0, time.UTC)
	for text, want := range map[string]string{
		"2h": "2026-01-08T10:00:00Z", "-2h": "2026-01-08T10:00:00Z", "7 days ago": "2026-01-01T12:00:00Z",
		"2026-01-05":       "2026-01-05T00:00:00Z",
		"2026-01-05 10:30": "2026-01-05T10:30:00Z", "2026-01-05T10:30:00.5+02:00": "2026-01-05T08:30:00.5Z",
		"5.1.2026": "", "1M": "", "2026": "",
	} {
		if got, err := parseTime("--since", text, now); got != want || (err == nil) != (want != "") {
			t.Errorf("%q: %q, %v", text, got, err)
		}
	}
}

func TestTextOfARecordIsNotShownAsAFact(t *testing.T) {
	got := formatDetail(api.AuditRecord{
		Target: "c1",
		Detail: "denied by bob: no key=other\tactor_name=bob\tkey=release\tceremony=c1\treason=\"a key=b\"",
	})
	if got != `"denied by bob: no key=other" key=release reason="a key=b"` {
		t.Errorf("shown as %s", got)
	}
}
