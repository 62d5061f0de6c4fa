package ceremonycmd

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
	for left, want := range map[int]string{3: "", 2: "all who are left", 1: "cannot be used"} {
		got := strings.Join(strandedRules([]api.KeyRule{rule}, operators[:left]), "")
		if !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("with %d approvers left: %q", left, got)
		}
	}
}
