package operator_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestAPlanApprovesTheScheduleOfAKeyWithARule(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 2, Approvals: 2})
		alice, bob := operator.New(c.OperatorConfig(0)), c.Operators[1].Public()
		rule := api.KeyRule{Approvals: 1, Approvers: []api.OperatorKey{{Name: bob.Name, Public: bob.Public}}}
		first := api.KeyCreateRequest{Name: "k", Type: "aes-256", RotateEverySeconds: 86400}
		second := first
		second.RotateEverySeconds, second.Clients = 2*86400, []string{bob.Fingerprint().String()}
		for _, step := range []struct {
			changes []operator.Change
			want    api.KeyCreateRequest
		}{
			{[]operator.Change{&operator.RuleChange{Key: "k", After: rule}, &operator.KeyChange{After: first}}, first},
			{[]operator.Change{&operator.KeyChange{Before: &first, After: second, Rule: rule}}, second},
		} {
			followChanges(t, step.changes, alice, c.OperatorConfig(1))
			key, err := alice.Client().KeyShow(t.Context(), api.KeyQuery{Key: "k"})
			if err != nil || key.RotateEverySeconds != step.want.RotateEverySeconds || len(key.Clients) != len(step.want.Clients) {
				t.Fatalf("%+v, %v", key, err)
			}
		}
	})
}
