package operator

import (
	"errors"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestTheEscrowAfterATheftIsNotPlannedAtAnOldNode(t *testing.T) {
	t.Parallel()
	r := &replacer{replaceRequest: replaceRequest{Escrow: make([]api.EscrowPerson, 2)}}
	r.st.Members = []api.Member{{ID: "old", ReadsTo: 10}, {ID: "new", ReadsTo: 11}}
	if err := r.draftEscrow(shareTerms{Holders: []string{"old"}}, api.RekeyCheck{}); !errors.As(err, new(*Blocked)) {
		t.Fatal(err)
	}
	err := r.draftEscrow(shareTerms{Holders: []string{"old", "new"}}, api.RekeyCheck{})
	if err != nil || r.steps[0].(*escrowStep).Writer != "new" {
		t.Error(r.steps, err)
	}
}
