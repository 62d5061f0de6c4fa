package operator_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// removeSecondOperator leaves the operators' cluster files as they are.
func (r *replacing) removeSecondOperator() {
	alone := fsm.Proposal{Operators: []fsm.Operator{r.Operators[0].Public()}, Approvals: 1}
	c, err := clustertest.CeremoniesOf(r.Leader().Node).OpenOperatorChange(r.t.Context(), alone, node.CeremonyOptions{})
	must(r.t, err)
	r.Approve(c.ID, 2)
	r.Done(c.ID)
}

func TestAPlanWarnsOfAShareForAFormerOperator(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.removeSecondOperator()
		r.steal()
		r.escrowFor(r.Operators[0].Name, r.Operators[1].Name, "notary")
		p, err := r.plan()
		must(t, err)
		for i, person := range r.request.Escrow {
			warns := func(l operator.Line) bool { return l.Warning && strings.Contains(l.Text, person.Recipient) }
			if slices.ContainsFunc(p.Lines, warns) != (i == 1) {
				t.Errorf("%s: %+v", person.Name, p.Lines)
			}
		}
	})
}

func TestAnEscrowWarnsOfAShareForAFormerOperator(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.removeSecondOperator()
		r.escrowFor(r.Operators[0].Name, r.Operators[1].Name, "notary")
		var warned []string
		r.configs[0].Notify = func(e operator.Event) {
			if e.Kind == operator.EventWarning {
				warned = append(warned, e.Text)
			}
		}
		c, err := r.as(0).Escrow(t.Context(), api.EscrowRequest{Threshold: 2, People: r.request.Escrow})
		must(t, err)
		review, err := r.as(0).Review(t.Context(), c.ID)
		must(t, err)
		for _, warnings := range [][]string{warned, review.Warnings} {
			if len(warnings) != 1 || !strings.Contains(warnings[0], r.request.Escrow[1].Recipient) {
				t.Errorf("the warnings are %q", warnings)
			}
		}
	})
}

func TestASpareWithFormerOperatorsIsPreparedAgain(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.removeSecondOperator()
		spare := r.prepare("spare")
		r.steal()
		_, err := r.plan()
		wantText(t, err, "nodectl node setup --cluster")
		if hint := operator.Hint(err); strings.Contains(hint, "nothing was changed") {
			t.Errorf("the stolen node was removed, but: %s", hint)
		}
		file, err := client.ReadClusterFile(r.configs[0].Path)
		must(t, err)
		_, err = r.Socket(spare).SetupPrepare(t.Context(), api.SetupPrepareRequest{
			Cluster: file.Cluster.ID, Operators: file.Operators.Operators, Approvals: file.Operators.Approvals,
		})
		must(t, err)
		_, err = r.plan()
		must(t, err)
	})
}

func TestReplacementFindsItsPlanWithTheEscrowInAnyOrder(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.steal()
		r.escrowFor("dave", "carol")
		first, err := r.plan()
		must(t, err)
		must(t, r.as(0).ApprovePlan(t.Context(), first))
		for range 2 {
			slices.Reverse(r.request.Escrow)
			again, err := r.plan()
			must(t, err)
			if again.ID != first.ID {
				t.Errorf("found plan %s, want %s", again.ID, first.ID)
			}
		}
	})
}
