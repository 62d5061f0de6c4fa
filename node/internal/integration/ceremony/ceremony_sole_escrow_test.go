package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A dealer does not rely on the state machine to refuse an escrow of one person.
func TestADealerRefusesOnePersonOfSeveralOperators(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Operators: 2})
		m := c.Leader()
		id := openEscrow(t, m, newKeepers(t, []string{"alice", "bob"}), node.CeremonyOptions{Threshold: 2})
		clustertest.Deny(t, c, id)
		virtualtime.Sleep(time.Second)

		view := m.View()
		row, _ := view.Ceremony(id)
		request, err := fsm.ParseCeremonyRequest(row.Open)
		clustertest.Must(t, err)
		e := request.Escrow
		e.People, e.Plan.Holders = e.People[:1], e.Plan.Holders[:1]
		e.Plan.Threshold, e.Plan.Origin = 1, dkek.Single
		row.Open, err = fsm.EncodeCeremonyRequest(request)
		clustertest.Must(t, err)
		_, err = clustertest.PinsOf(m.Node).VerifyPastApproval(view, id)
		if err == nil || !strings.Contains(err.Error(), "at least two people") {
			t.Errorf("VerifyPastApproval = %v, want a refusal of the escrow", err)
		}
	})
}
