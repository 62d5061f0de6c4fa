package operator_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A node that is cut off may have missed a change of the policy, so its policy is not taken for the present one.
func TestThePolicyComesFromANodeWithAMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 1, Approvals: 1})
		config, away := c.OperatorConfig(0), c.Follower()
		policy, err := config.Client.PolicyShow(t.Context())
		must(t, err)
		cutOff(c, away)
		policy.DeleteAfterSeconds *= 2
		config.Client.Prefer(c.Leader().Addr())
		_, err = operator.New(config).Govern(t.Context(), api.GovernRequest{Policy: &policy})
		must(t, err)

		config.Client.Prefer(away.Addr())
		shown, err := config.Client.PolicyShow(t.Context())
		if err != nil || shown.DeleteAfterSeconds != policy.DeleteAfterSeconds {
			t.Errorf("got %+v, %v, want %+v", shown, err, policy)
		}

		config.Notify = func(e operator.Event) {
			if strings.Contains(e.Text, "policy after this change") {
				t.Errorf("a change is built on the old policy: %s", e.Text)
			}
		}
		members := config.Cluster.Cluster.Members
		at := slices.IndexFunc(members, func(m api.Endpoint) bool { return m.Name == away.Name })
		_, err = operator.New(config).Govern(client.WithMember(t.Context(), members[at]), api.GovernRequest{})
		if !errors.Is(err, &api.Error{Code: api.CodeNoQuorum}) {
			t.Errorf("at the node that is cut off: %v", err)
		}
	})
}
