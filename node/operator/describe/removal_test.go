package describe

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestARemovalWarnsOfTheLastSpareApprover(t *testing.T) {
	rule := api.KeyRule{Key: "root", Approvals: 2}
	var operators []fsm.Operator
	for _, name := range []string{"alice", "bob", "carol"} {
		operators = append(operators, fsm.Operator{Name: name, Public: []byte(name)})
		rule.Approvers = append(rule.Approvers, api.OperatorKey{Name: name, Public: []byte(name)})
	}
	for left, want := range map[int]string{3: "", 2: "every remaining approver", 1: "cannot be used"} {
		got := strings.Join(approverShortageWarnings([]api.KeyRule{rule}, operators[:left]), "")
		if !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("with %d approvers left: %q", left, got)
		}
	}
}

func TestARemovalCountsApproversWhoAreNoOperators(t *testing.T) {
	alice, bob := fsm.Operator{Name: "alice", Public: []byte("a")}, fsm.Operator{Name: "bob", Public: []byte("b")}
	approvers := []api.OperatorKey{{Name: "alice", Public: alice.Public}, {Name: "dana", Public: []byte("d")}}
	for _, row := range []struct {
		rule api.KeyRule
		left fsm.Operator
		want string
	}{
		{api.KeyRule{Approvals: 1}, alice, ""},
		{api.KeyRule{Approvals: 1}, bob, "every remaining approver"},
		{api.KeyRule{Approvals: 1, Former: []string{"dana"}}, bob, "cannot be used"},
		{api.KeyRule{Approvals: 2, ExcludesAsker: true}, alice, "no operator can use it"},
	} {
		row.rule.Approvers, row.rule.Clients = approvers, []string{"dana"}
		got := strings.Join(approverShortageWarnings([]api.KeyRule{row.rule}, []fsm.Operator{row.left}), "")
		if !strings.Contains(got, row.want) || (got == "") != (row.want == "") {
			t.Errorf("%+v with %s: %q", row.rule, row.left.Name, got)
		}
	}
}
