package console

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestWhatMattersIsNotFolded(t *testing.T) {
	stranger := strings.Repeat("ab", 32)
	lines := []operator.Line{
		{Label: "kind"}, {Label: "reason", Text: "NOT AS IN YOUR CLUSTER FILE"}, {Label: "its fingerprint"}, {Label: "asked for by", Text: stranger},
		{Label: "permits"}, {Label: "a label of a later version"}, {Label: "approvals (unverified)"}, {Text: "alice", Detail: true},
	}
	for name, c := range map[string]struct {
		open  fsm.Open
		input *operator.Input
		want  []string
	}{
		"one input": {fsm.Open{Use: &fsm.KeyUse{}}, &operator.Input{What: "digest"},
			[]string{"asked for by", "a label of a later version"}},
		"any inputs":  {fsm.Open{Use: &fsm.KeyUse{}}, nil, []string{"asked for by", "permits", "a label of a later version"}},
		"a client":    {fsm.Open{}, nil, []string{"its fingerprint", "asked for by", "permits", "a label of a later version"}},
		"share files": {fsm.Open{Files: []int{1}}, nil, []string{"kind", "its fingerprint", "asked for by", "permits", "a label of a later version"}},
	} {
		var inSight []string
		for _, l := range markLines(lines, foldedLabels(&c.open, c.input), []string{stranger}) {
			if !l.Folded {
				inSight = append(inSight, l.Label)
			}
		}
		if !slices.Equal(inSight, c.want) {
			t.Errorf("%s: %q", name, inSight)
		}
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
		if c := callerOf(api.Identity{Role: role}); strings.Join(c.Pages, " ") != want.pages || c.Manages != want.manages || c.Decides != want.decides {
			t.Errorf("%s: %+v", role, c)
		}
	}
}
