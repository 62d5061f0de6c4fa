package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func TestTheReviewOfACeremonyWarnsOfLowerMargins(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		wantWarning := func(route string, request any, want string) {
			t.Helper()
			var opened api.Ceremony
			clustertest.Call(c, c.Leader(), route, request, &opened)
			if got := strings.Join(opened.Warnings, "; "); got != want {
				t.Errorf("%+v: got the warnings %q, want %q", request, got, want)
			}
			open, err := fsm.ParseCeremonyRequest(opened.Open)
			clustertest.Must(t, err)
			clustertest.Deny(t, c, open.Ceremony)
		}
		var people []api.EscrowPerson
		for _, name := range []string{"alice", "bob", "carol"} {
			key, err := testage.GenerateIdentity()
			clustertest.Must(t, err)
			people = append(people, api.EscrowPerson{Name: name, Recipient: key.Recipient().String()})
		}
		wantWarning(api.DKEKEscrow, api.EscrowRequest{People: people, Threshold: 2}, "")
		wantWarning(api.DKEKEscrow, api.EscrowRequest{People: people[:2], Threshold: 2},
			"the escrow has no spare share, so the loss of one share makes it useless: to have a spare, add another person")
		wantWarning(api.DKEKReshare, api.ReshareRequest{}, "")
		clustertest.Reshare(t, c, node.CeremonyOptions{Threshold: 3})
		wantWarning(api.DKEKReshare, api.ReshareRequest{Threshold: 2}, "the number of nodes needed to reconstruct the DKEK falls from 3 to 2")
	})
}
