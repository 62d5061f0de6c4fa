package operator

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func TestSetupCountsAJoinOnlyWithItsPin(t *testing.T) {
	b := api.Endpoint{ID: "b", Fingerprint: "key"}
	at := &planned{plan: &parsedPlan{doc: &plandoc.Document{Members: []plandoc.Member{{Endpoint: b}}}}}
	status := api.Status{Members: []api.Member{{ID: b.ID, Fingerprint: b.Fingerprint, Suffrage: "voter"}}}
	for _, pinned := range [][]api.Endpoint{nil, {b}} {
		r := &planRun{engine: newEngine(newSession(nil, &client.ClusterFile{Cluster: api.Cluster{Members: pinned}}, "", 0, sessionUser{}))}
		r.forget()
		v := r.viewOf("a")
		v.knownStatus = &status
		if done, err := newRunner(&joinStep{Node: b.ID}).done(t.Context(), v, at); err != nil || done != (pinned != nil) {
			t.Errorf("with the pins %v: %v, %v", pinned, done, err)
		}
	}
}
