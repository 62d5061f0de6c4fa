package operator_test

import (
	"errors"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A node that is cut off may have missed a new operator or approver, so its word that there is none does not count.
func TestOnlyAMajoritySaysThatAnApproverIsUnknown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		c.Client() // a node refuses by itself to give an empty list from an old state
		config, away := c.OperatorConfig(0), c.Follower()
		c.Eventually("it knows the client", func() bool { return away.View().Index() >= c.Leader().View().Index() })
		cutOff(c, away)
		op, rule := operator.New(config), api.KeyRuleRequest{Key: "k", Approvals: 1, Approvers: []string{"dana"}}
		for _, m := range config.Cluster.Cluster.Members {
			_, err := op.SetKeyRule(client.WithMember(t.Context(), m), rule)
			if err == nil || errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) != (m.Name == away.Name) {
				t.Errorf("at %s, while %s is cut off: %v", m.Name, away.Name, err)
			}
		}
	})
}

// The operators come from a node with a majority, even if the caller asks one first that is cut off.
func TestARuleCanNameAnOperatorWhomTheFirstNodeMissed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 1, Approvals: 1})
		outdated, away := c.OperatorConfig(0), c.Follower()
		cutOff(c, away)
		outdated.Client.Prefer(away.Addr())
		config := c.OperatorConfig(0)
		config.Client.Prefer(c.Leader().Addr())
		bob := []api.OperatorKey{{Name: "bob", Public: nodetest.NewOperator("bob").Public().Public}}
		_, err := operator.New(config).Govern(t.Context(), api.GovernRequest{Add: bob})
		must(t, err)
		rule := api.KeyRuleRequest{Key: "k", Approvals: 1, Approvers: []string{"bob"}}
		_, err = operator.New(outdated).SetKeyRule(t.Context(), rule)
		must(t, err)
	})
}

func cutOff(c *nodetest.Cluster, away *nodetest.Member) {
	for _, m := range c.Members {
		if m != away {
			c.Network.Partition(away.Host, m.Host)
		}
	}
}
