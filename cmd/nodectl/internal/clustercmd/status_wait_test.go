package clustercmd

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestStatusWaitsForTheNewestState(t *testing.T) {
	for want, change := range map[string]func(*api.Status){
		"":                 func(*api.Status) {},
		"a has no quorum":  func(st *api.Status) { st.Quorum = false },
		"a is catching up": func(st *api.Status) { st.StateAgeSeconds = 0.001 },
		"a is sealed":      func(st *api.Status) { st.Cluster.ID, st.Node.State = "", api.StateSealed },
	} {
		st := api.Status{
			Cluster: api.Cluster{ID: "c"}, Node: api.NodeStatus{Name: "a"}, Quorum: true, Members: []api.Member{{}},
		}
		change(&st)
		if got := unconfirmedReason(st); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestAStatusWithoutAStateCountsNoKeys(t *testing.T) {
	var out strings.Builder
	printStatus(&out, api.Status{DKEK: api.DKEK{State: "unknown"}})
	if !regexp.MustCompile(`(?m)^keys\s+not known$`).MatchString(out.String()) {
		t.Error(out.String())
	}
}
