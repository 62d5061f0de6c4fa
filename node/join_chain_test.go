package node_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A joining node needs only the operator sets from the one in its token on. All sets
// together can become too large for an answer, which would prevent every join.
func TestJoinAfterManyGoverns(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.Members[0]
		operators := []fsm.Operator{c.Operators[0].Public()}
		for i := range fsm.MaxOperators - 1 {
			name := fmt.Sprintf("operator-%d-", i) + strings.Repeat("x", fsm.MaxShortNameLen)
			operators = append(operators, nodetest.NewOperator(name[:fsm.MaxShortNameLen]).Public())
		}
		records := func() (size int) {
			for r := range m.View().OperatorChanges(1) {
				size += len(r.Open) + len(r.Set.Operators)*100
			}
			return size
		}
		for i := 0; records() < 1<<20; i++ {
			opened, err := clustertest.CeremoniesOf(m.Node).OpenOperatorChange(t.Context(), fsm.Proposal{Operators: operators, Approvals: 1},
				node.CeremonyOptions{Reason: strings.Repeat("r", fsm.MaxReasonLen)})
			if err != nil {
				t.Fatal(err)
			}
			c.Approve(opened.ID, 1)
		}
		c.Add()
	})
}
