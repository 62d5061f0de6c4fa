package node

import (
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
	"github.com/keycustodian/keycustodian/node/internal/members"
)

// FuzzJoinAnswers checks that a joining node accepts a chain of operator sets only if it
// ends with the set of the token.
func FuzzJoinAnswers(f *testing.F) {
	cluster := dkek.ClusterID{1}
	set := fsm.OperatorSet{Cluster: cluster, Number: 1, Approvals: 1, Operators: []fsm.Operator{{Name: "o", Public: []byte{1}}}}
	n := localtest.New(f)
	localtest.FuzzResponses(f, func(t *testing.T, answer any) {
		join, ok := answer.(*joinResponse)
		if !ok {
			return
		}
		p, err := approval.LoadPinnedOperators(n, approval.Hooks{})
		if err != nil {
			t.Fatal(err)
		}
		if err := p.PinFromJoinToken(cluster, join.Chain, 1, dkek.Hash{1}); err == nil || p.Current().Number != 0 {
			t.Fatalf("%+v is accepted", join.Chain)
		}
	}, joinResponse{[]members.SeedNode{{Node: "n"}}, []fsm.OperatorSetRecord{{Number: 1, Set: set}}},
		local.StatusReport{State: api.StateSealed, RestoreProgress: &local.RestoreProgress{Total: 1, Done: 2, Failed: 3, Unable: 1, Full: true}},
		api.DeviceDetails{Label: "l"},
		api.Ack{Index: 1})
}
