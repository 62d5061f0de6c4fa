package keys_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// After a theft, the operators remove two of a rule's three approvers, which locks its key. It works again when one of
// their public keys is an operator's again, under any name. The rule can then be changed, and that operator removed.
func TestARemovedApproverIsAddedAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := startRuled(t)
		govern := func(more ...fsm.Operator) {
			t.Helper()
			proposal := fsm.Proposal{Operators: append(more, r.Operators[0].Public(), r.Operators[3].Public()), Approvals: 1}
			opened, err := clustertest.CeremoniesOf(r.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{Stolen: true})
			clustertest.Must(t, err)
			r.approve(opened.ID, 0)
		}
		signs := func(text string, approvers ...int) {
			t.Helper()
			r.approve(r.pending(signText(t.Context(), r.Leader(), "root", text)), approvers...)
			clustertest.Must(t, signText(t.Context(), r.Leader(), "root", text))
		}
		former := r.Operators[1].Public()
		former.Name = "bob-old"
		for _, text := range []string{"first", "second"} {
			govern()
			if err := signText(t.Context(), r.Leader(), "root", text); err == nil {
				t.Fatal("the key is not locked")
			}
			govern(former)
			signs(text, 0, 1)
		}
		opened, err := clustertest.OpenKeyRule(t.Context(), r.Leader().Node, "root", 2, []string{r.Operators[0].Name, r.Operators[3].Name},
			node.CeremonyOptions{})
		clustertest.Must(t, err)
		r.approve(opened.ID, 0, 1)
		govern()
		signs("third", 0, 3)
	})
}

// A key whose rule nobody can meet works again after a restore from before the rule, if the nodes' logs and files of
// the rule are deleted.
func TestARestoreWithoutThePinsEndsARule(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c, file := clustertest.StartBackedUp(t)
		r := ruled{c, t}
		opened, err := clustertest.OpenKeyRule(t.Context(), c.Leader().Node, "k-0", 1, nil, node.CeremonyOptions{})
		clustertest.Must(t, err)
		r.approve(opened.ID, 0)
		r.pending(signText(t.Context(), c.Leader(), "k-0", "a"))
		clustertest.LoseLogs(c)
		for _, m := range c.Members {
			for _, name := range clustertest.FileNames(m.Config.Memory, "rules/") {
				clustertest.RemoveFile(m.Config.Memory, name)
			}
		}
		clustertest.RestoreAll(t, c, c.Members, file, operator.Restore{AcceptLoss: true})
		for _, m := range c.Members {
			clustertest.CheckSignAt(t, m, "k-0")
		}
	})
}
