package clustercmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestRepeatedMembersDoNotExhaustDiscovery(t *testing.T) {
	common := api.Endpoint{ID: "a", Address: "node-a:7400", Fingerprint: strings.Repeat("a", 64)}
	rare := api.Endpoint{ID: "b", Address: "node-b:7400", Fingerprint: strings.Repeat("b", 64)}
	r := &prober{}
	addResponse := func(member api.Endpoint) {
		r.seeds = append(r.seeds, api.Endpoint{})
		r.probes = append(r.probes, &NodeProbe{status: &api.Status{Cluster: api.Cluster{Members: []api.Endpoint{member}}}})
	}
	for range maxMembers {
		addResponse(common)
	}
	addResponse(rare)
	if next := r.discoverMembers(); len(next) != 2 {
		t.Errorf("discovered %d members, want 2", len(next))
	}
}
