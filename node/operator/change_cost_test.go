package operator_test

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

func TestManyChangesGoToTheLeaderAndListTheirKeys(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		ctx, c := t.Context(), nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2})
		alice := operator.New(c.OperatorConfig(0))
		followChanges(t, []operator.Change{dualControl(t, alice)}, alice, c.OperatorConfig(1))
		for c.Leader() == c.Members[0] { // which clients ask first
			c.Leader().Restart()
			virtualtime.Sleep(20 * time.Second)
		}
		alice = operator.New(c.OperatorConfig(0))
		bob := c.Operators[1].Public()
		rule := api.KeyRule{Approvals: 1, Approvers: []api.OperatorKey{{Name: bob.Name, Public: bob.Public}}}
		var changes []operator.Change
		for i := range 16 {
			name := fmt.Sprintf("app%02d", i)
			changes = append(changes, &operator.RuleChange{Key: name + "/0", After: rule},
				newClientChange(nodetest.NewOperator(name), api.User, &operator.Rights{
					Prefixes: []string{name}, Verbs: []api.Verb{api.VerbSign},
					Limits: []api.Limit{{Keys: "*", Count: 1, PerSeconds: 1}},
				}))
			for k := range 10 {
				key := api.KeyCreateRequest{Name: fmt.Sprint(name, "/", k), Type: "aes-256"}
				changes = append(changes, &operator.KeyChange{After: key})
			}
		}
		plan, err := alice.PlanChanges(ctx, "many", "", 0, changes)
		must(t, err)
		must(t, alice.ApprovePlan(ctx, plan))
		file, err := plan.Encode()
		must(t, err)
		var people sync.WaitGroup
		began := time.Now()
		for _, op := range []*operator.Operator{alice, operator.New(c.OperatorConfig(1))} {
			p, err := op.ReadPlan(ctx, file)
			must(t, err)
			must(t, op.ApprovePlan(ctx, p))
			var lookups atomic.Int32
			counted := client.WithTrace(ctx, func(route string) func(client.Answer, error) {
				if route == api.KeyShow || route == api.KeyList {
					lookups.Add(1)
				}
				return nil
			})
			people.Go(func() {
				err := op.FollowPlan(counted, p, operator.PlanOptions{})
				t.Logf("%s of waiting, %d look-ups of keys", time.Since(began), lookups.Load())
				status, _ := op.Client().ClusterStatus(ctx)
				if err != nil || lookups.Load() > 40 || status.Node.ID != status.Leader {
					t.Errorf("node %s answers, and %s leads: %v", status.Node.ID, status.Leader, err)
				}
			})
		}
		people.Wait()
		if list, err := alice.Client().KeyList(ctx, api.KeyListQuery{Limit: api.MaxPage}); len(list.Keys) != 160 {
			t.Errorf("%d keys: %v", len(list.Keys), err)
		}
	})
}
