package diagnose

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nobody is told to replace a token whose storage cannot be written.
func TestDeviceWithReadOnlyStorage(t *testing.T) {
	var e examination
	for why, replace := range map[string]bool{hsm.ErrStorage.Error() + ": read-only file system": false, hsm.ErrGone.Error(): true} {
		what, fix := e.deviceProblem("a", api.DeviceDetails{Device: api.Device{Kind: "pkcs11", Serial: "1", State: "gone"}, Why: why})
		if strings.Contains(fix, "device replace") != replace || strings.Contains(what, "is gone") != replace || !strings.Contains(what, why) {
			t.Errorf("%s: %s: %s", why, what, fix)
		}
	}
}

// The distance comes before the lack of a quorum, which follows from it.
func TestDistanceIsNamedFirst(t *testing.T) {
	status := &api.Status{Node: api.NodeStatus{ID: "1", Name: "a"}, Cluster: api.Cluster{ID: "c"},
		Members:  []api.Member{{ID: "1", Name: "a", Suffrage: "voter"}},
		Warnings: []string{"the round trip to b (600ms) is longer"}, Topics: []api.Topic{api.TopicDistance}}
	first := diagnose("c", []*Witness{{Endpoint: api.Endpoint{ID: "1", Name: "a"}, status: status}})[0]
	if first.Check != "distance" || first.Node != "a" || first.Verdict != "broken" {
		t.Errorf("%+v", first)
	}
}

func TestRefusedLoginsAreShownButAreNoWarning(t *testing.T) {
	status := &api.Status{Node: api.NodeStatus{ID: "1", Name: "a"}, Cluster: api.Cluster{ID: "c"},
		Members: []api.Member{{ID: "1", Name: "a", Suffrage: "voter"}}, RefusedLogins: []string{"logins as shop"}}
	for _, c := range diagnose("c", []*Witness{{Endpoint: api.Endpoint{ID: "1", Name: "a"}, status: status}}) {
		if c.What == "logins as shop" && c.Node == "a" && c.Verdict == "not checked" {
			return
		}
	}
	t.Error("the refusals are not shown")
}
