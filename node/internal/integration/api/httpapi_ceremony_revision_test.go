package api_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

func fetchCeremony(c *nodetest.Cluster, id fsm.CeremonyID) (shown api.Ceremony) {
	c.T.Helper()
	clustertest.Call(c, c.Leader(), api.CeremonyShow, api.CeremonyQuery{ID: id.String()}, &shown)
	return shown
}

func TestTheRevisionGrowsWhenADenialReplacesAnApproval(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Operators: 4, Approvals: 2})
		proposal := fsm.Proposal{Approvals: 2}
		for _, operator := range c.Operators[:3] {
			proposal.Operators = append(proposal.Operators, operator.Public())
		}
		opened, err := clustertest.CeremoniesOf(c.Leader().Node).OpenOperatorChange(t.Context(), proposal, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(opened.ID, 1)
		before := fetchCeremony(c, opened.ID)
		clustertest.Deny(t, c, opened.ID)
		after := fetchCeremony(c, opened.ID)
		if after.State != api.CeremonyOpen || len(after.Approvals) != 0 {
			t.Fatalf("the denial did not replace the approval: %+v", after)
		}
		if after.Revision <= before.Revision {
			t.Errorf("the revision went from %d to %d", before.Revision, after.Revision)
		}
	})
}

func TestTheRevisionOutlastsTheCeremonysSharing(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		first := clustertest.Reshare(t, c, node.CeremonyOptions{})
		before := fetchCeremony(c, first.ID)
		for range fsm.MaxRetainedSharings + 1 {
			clustertest.Reshare(t, c, node.CeremonyOptions{})
		}
		request, err := fsm.ParseCeremonyRequest(first.Open)
		clustertest.Must(t, err)
		if _, ok := c.Leader().View().Sharing(request.Plan.Epoch, request.Plan.Attempt); ok {
			t.Fatal("the sharing was not evicted")
		}
		if after := fetchCeremony(c, first.ID); after.Revision != before.Revision {
			t.Errorf("the revision went from %d to %d", before.Revision, after.Revision)
		}
	})
}
