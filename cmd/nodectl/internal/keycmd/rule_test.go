package keycmd

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestRuleTextSaysWhyAnApproverDoesNotCount(t *testing.T) {
	t.Parallel()
	got := FormatRule(&api.KeyRule{
		Approvals: 1, Approvers: []api.OperatorKey{{Name: "a"}, {Name: "b"}, {Name: "c"}, {Name: "d"}},
		Clients: []string{"a", "b", "c"}, Former: []string{"b", "c", "d"}, Ended: []string{"c"},
	})
	if want := "1 of a, b (removed), c (ended), d (no longer an operator)"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
