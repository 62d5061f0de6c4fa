package ceremony_test

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestUnchangedSettingsVoidNoRequest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2})
		m, b, ctx := c.Leader(), clustertest.NewBrowser(t, c, c.Operators[0].Key), t.Context()
		ifChanged := node.CeremonyOptions{IfChanged: true}
		unchanged := func(_ *node.CeremonyInfo, err error) {
			t.Helper()
			if !errors.Is(err, node.ErrUnchanged) {
				t.Fatalf("got %v, want ErrUnchanged", err)
			}
		}
		opens := func(info *node.CeremonyInfo, err error) *node.CeremonyInfo {
			t.Helper()
			clustertest.Must(t, err)
			return info
		}
		succeeds := func(info *node.CeremonyInfo) {
			t.Helper()
			c.Approve(info.ID, 1)
			c.Done(info.ID)
		}
		clustertest.MakeKey(t, m, "plain")
		unchanged(clustertest.OpenKeyRule(ctx, m.Node, "plain", 0, nil, ifChanged))
		succeeds(opens(clustertest.OpenKeyRule(ctx, m.Node, "k", 1, nil, ifChanged)))
		waiting := opens(clustertest.OpenKeyRule(ctx, m.Node, "k", 1, []string{c.Operators[0].Name}, ifChanged))

		same := fsm.Proposal{Operators: []fsm.Operator{c.Operators[0].Public(), c.Operators[1].Public()}, Approvals: 1}
		unchanged(clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx, same, ifChanged))
		slices.Reverse(same.Operators)
		unchanged(clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx, same, ifChanged))
		unchanged(clustertest.OpenKeyRule(ctx, m.Node, "k", 1, []string{c.Operators[1].Name, c.Operators[0].Name}, ifChanged))
		policy := clustertest.Decode[api.Policy](t, b.Get(m, "/v1/policy"))
		govern := api.GovernRequest{Number: 1, Policy: &policy, IfChanged: true}
		clustertest.WantCode(t, b.Post(m, "/v1/operators/govern", govern), api.CodeUnchanged)
		rule := api.KeyRuleRequest{Key: "k", Approvals: 1, IfChanged: true}
		clustertest.WantCode(t, b.Post(m, "/v1/key/rule", rule), api.CodeUnchanged)
		succeeds(waiting)

		// Without IfChanged there is a ceremony, whose approvers are warned.
		renewal := opens(clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx, same, node.CeremonyOptions{}))
		if len(renewal.Warnings) != 1 || len(waiting.Warnings) != 0 {
			t.Errorf("warnings without a change: %q; with one: %q", renewal.Warnings, waiting.Warnings)
		}
		succeeds(renewal)
		same.Policy.StaleFor = -1
		succeeds(opens(clustertest.CeremoniesOf(m.Node).OpenOperatorChange(ctx, same, ifChanged)))
	})
}
