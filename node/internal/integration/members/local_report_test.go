package members_test

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestOnlyReportsMayHaveUnknownFields(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const method = "node.word"
		c := nodetest.StartWith(t, 2, nodetest.Options{Blank: true})
		caller, later := clustertest.LocalOf(c.Members[0].Node), c.Members[1]
		local.Handle(clustertest.LocalOf(later.Node), method,
			func(context.Context, *fsm.Member, local.Empty) (map[int]string, error) {
				return map[int]string{2: "a later release", 999: "a new field"}, nil
			})

		caller.PollMembers(t.Context(), caller.View())
		if got := caller.MemberStatus(later.ID()).BuildVersion; got != "a later release" {
			t.Errorf("the member's report has the version %q", got)
		}
		if err := caller.CallMember(t.Context(), later.ID(), method, local.Empty{}, new(local.StatusReport)); err == nil {
			t.Error("an ordinary call has ignored an unknown field")
		}
	})
}
