package draft

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestTheEscrowAfterATheftIsNotPlannedAtAnOldNode(t *testing.T) {
	t.Parallel()
	r := &changer{ClusterChange: ClusterChange{Escrow: make([]api.EscrowPerson, 2)}}
	r.status.Members = []api.Member{{ID: "old", ReadsTo: 10}, {ID: "new", ReadsTo: 11}}
	if err := r.draftEscrow(plan.ShareTerms{Holders: []string{"old"}}, api.RekeyCheck{}); !errors.As(err, new(*session.Blocked)) {
		t.Fatal(err)
	}
	err := r.draftEscrow(plan.ShareTerms{Holders: []string{"old", "new"}}, api.RekeyCheck{})
	if err != nil || r.Steps[0].(*plan.Escrow).Writer != "new" {
		t.Error(r.Steps, err)
	}
}
