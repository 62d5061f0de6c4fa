package engine

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

func TestSetupCountsAJoinOnlyWithItsPin(t *testing.T) {
	b := api.Endpoint{ID: "b", Fingerprint: "key"}
	step := &plan.Step{Plan: &plan.Plan{Doc: &plandoc.Document{Members: []plandoc.Member{{Endpoint: b}}}}}
	status := api.Status{Members: []api.Member{{ID: b.ID, Fingerprint: b.Fingerprint, Suffrage: "voter"}}}
	for _, pinned := range [][]api.Endpoint{nil, {b}} {
		r := &Run{Engine: New(session.New(nil, &client.ClusterFile{Cluster: api.Cluster{Members: pinned}}, "", 0, session.User{}))}
		r.invalidateViews()
		v := r.viewOf("a")
		v.cachedStatus = &status
		if done, err := newRunner(&plan.Join{Node: b.ID}).done(t.Context(), v, step); err != nil || done != (pinned != nil) {
			t.Errorf("with the pins %v: %v, %v", pinned, done, err)
		}
	}
}
