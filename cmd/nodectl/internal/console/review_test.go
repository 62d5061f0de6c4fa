package console

import (
	"maps"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestWhatMattersIsNotFolded(t *testing.T) {
	stranger := strings.Repeat("ab", 32)
	lines := []operator.Line{
		{Label: "reason", Text: stranger, Code: operator.LineQuote},
		{Label: "requested by", Text: stranger, Code: operator.LineRoutine},
		{Label: "label", Text: "DOES NOT MATCH YOUR CLUSTER FILE"},
		{Label: "later", Code: "of_a_later_version"},
		{Label: "approvals", Code: operator.LineRoutine},
		{Label: "alice", Detail: true},
		{Label: "holder", Detail: true, Code: operator.LineUnknownKey},
	}
	alarms := map[string]bool{} // of the lines in sight
	for _, l := range markLines(lines, []string{stranger}) {
		if !l.Folded {
			alarms[l.Label] = l.Alarm
		}
	}
	if !maps.Equal(alarms, map[string]bool{"requested by": true, "label": false, "later": false, "holder": true}) {
		t.Error(alarms)
	}
}

func TestPagesOfEachRole(t *testing.T) {
	const all = "overview ceremonies plans keys clients operators audit backups"
	for role, want := range map[api.Who]struct {
		pages            string
		manages, decides bool
	}{
		api.Operator: {all, true, true},
		api.Auditor:  {all, false, false},
		api.Approver: {"ceremonies plans keys", false, true},
		api.User:     {"keys", true, false},
	} {
		if c := newCaller(api.Identity{Role: role}); strings.Join(c.Pages, " ") != want.pages || c.Manages != want.manages || c.Decides != want.decides {
			t.Errorf("%s: %+v", role, c)
		}
	}
}
