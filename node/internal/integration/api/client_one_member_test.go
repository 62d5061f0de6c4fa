package api_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestWithMemberTakesNoAnswerOfAnother(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		config := nodetest.StartWith(t, 2, nodetest.Options{Blank: true}).OperatorConfig(0)
		members := config.Cluster.Cluster.Members
		for i, m := range members {
			for _, m.Address = range []string{m.Address, "127.0.9.9:1"} { // the second as behind a tunnel
				status, err := config.Client.ClusterStatus(client.WithMember(t.Context(), m))
				if status.Node.Name != m.Name {
					t.Errorf("asked %s, and %q answered: %v", m.Name, status.Node.Name, err)
				}
			}
			m.Address = members[1-i].Address
			ctx := client.WithMember(t.Context(), m)
			if _, err := config.Client.ClusterStatus(ctx); err == nil {
				t.Error("the answer of another member counts")
			}
			if _, err := config.Client.KeyShow(ctx, api.KeyQuery{Key: "none"}); errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
				t.Error("the refusal of another member counts")
			}
		}
	})
}

func TestWithMemberAcceptsAnUpperCaseFingerprint(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		config := nodetest.StartWith(t, 1, nodetest.Options{Blank: true}).OperatorConfig(0)
		m := config.Cluster.Cluster.Members[0]
		m.Fingerprint = strings.ToUpper(m.Fingerprint)
		if _, err := config.Client.ClusterStatus(client.WithMember(t.Context(), m)); err != nil {
			t.Error(err)
		}
	})
}
