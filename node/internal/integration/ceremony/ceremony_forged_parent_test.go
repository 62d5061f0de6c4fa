package ceremony_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Two reshares that pose as provisions and cite each other must not overflow the stack.
func TestCeremoniesThatCiteEachOther(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Leader()
		var ids [2]fsm.CeremonyID
		for i := range ids {
			ids[i] = clustertest.OpenReshare(t, m, node.CeremonyOptions{})
			clustertest.Deny(t, c, ids[i])
			virtualtime.Sleep(time.Second)
		}

		view := m.View()
		for i, id := range ids {
			row, _ := view.Ceremony(id)
			request, err := fsm.ParseCeremonyRequest(row.Open)
			clustertest.Must(t, err)
			request.Cites = &fsm.Cite{Ceremony: ids[1-i]}
			row.Kind = fsm.CeremonyProvision
			row.Open, err = fsm.EncodeCeremonyRequest(request)
			clustertest.Must(t, err)
		}
		_, err := clustertest.PinsOf(m.Node).VerifyPastApproval(view, ids[0])
		if err == nil || !strings.Contains(err.Error(), "cannot reuse the approvals") {
			t.Errorf("VerifyPastApproval = %v, want a refusal of the parent", err)
		}
	})
}
