package api_test

import (
	"bytes"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/node/api"
)

func planPost(document []byte) api.PlanPostRequest {
	return api.PlanPostRequest{
		ID: api.PlanID(document), Document: document, PlanProgress: api.PlanProgress{State: api.PlanRunning},
	}
}

func TestTheLargestPlanReachesAnApproverUntilItIsRemoved(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startApproving(t, 1)
		post := planPost(make([]byte, api.MaxPlan))
		post.Approvers = []string{c.dana.Public().Fingerprint().String()}
		c.must(c.Operators[0], api.PlanPost, post, nil)
		c.must(c.dana, api.PlanPost, post, nil)
		var shown api.PostedPlan
		c.must(c.dana, api.PlanShow, api.PlanQuery{ID: post.ID[:8]}, &shown)
		if !bytes.Equal(shown.Document, post.Document) || len(shown.Reports) != 2 {
			t.Errorf("%d bytes, %+v", len(shown.Document), shown.Reports)
		}
		c.must(c.Operators[0], api.ClientRemove, api.ClientRemoveRequest{Client: "dana"}, nil)
		var list api.PostedPlans
		c.must(c.Operators[0], api.PlanList, nil, &list)
		if len(list.Plans) != 1 || len(list.Plans[0].Reports) != 1 {
			t.Errorf("after the approver's removal: %+v", list)
		}
	})
}
