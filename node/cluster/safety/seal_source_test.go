package safety_test

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestTheReviewNamesNodesThatNeedAPersonToStart(t *testing.T) {
	for _, test := range []struct{ previous, next, want string }{
		{"file", "prompt", "warning"},
		{"credential", "prompt", "warning"},
		{"", "prompt", "note"},
		{"prompt", "prompt", ""},
		{"file", "credential", ""},
		{"file", "", ""},
	} {
		p := safety.NewProjection(api.Status{Members: []api.Member{{ID: "b", Name: "b", SealSource: test.previous}}})
		p.Join(api.Endpoint{ID: "d", Name: "d"}, "soft", api.SetupState{MemberSettings: &api.MemberSettings{SealSource: test.next}})
		p.Remove("b")
		got := ""
		for _, effect := range p.Effects() {
			if strings.HasPrefix(effect.Text, "d will not start unattended") {
				got = map[bool]string{true: "warning", false: "note"}[effect.Bad]
			}
		}
		if got != test.want {
			t.Errorf("from %q to %q: got %q, want %q", test.previous, test.next, got, test.want)
		}
	}
}
