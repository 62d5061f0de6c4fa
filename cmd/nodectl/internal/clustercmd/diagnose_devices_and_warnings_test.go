package clustercmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nobody is told to replace a token whose storage cannot be written.
func TestDeviceWithReadOnlyStorage(t *testing.T) {
	var e examination
	for why, cause := range map[string]api.Cause{hsm.ErrStorage.Error(): api.CauseDeviceStorage, hsm.ErrGone.Error(): ""} {
		replace, device := cause == "", api.Device{Kind: "pkcs11", Serial: "1", State: "gone"}
		what, fix := e.deviceProblem("a", api.DeviceDetails{Device: device, Why: why, Cause: cause})
		if strings.Contains(fix, "device replace") != replace || strings.Contains(what, "is gone") != replace || !strings.Contains(what, why) {
			t.Errorf("%s: %s: %s", why, what, fix)
		}
		// A node does not use a new card until the card is enrolled, which the page describes.
		if strings.Contains(fix, "docs/repair/repair-device.md") != replace {
			t.Errorf("%s: fix %q; want a link to the page on replacing a device: %t", why, fix, replace)
		}
	}
}

// The distance comes before the lack of a quorum, which follows from it.
func TestDistanceIsNamedFirst(t *testing.T) {
	status := &api.Status{Node: api.NodeStatus{ID: "1", Name: "a"}, Cluster: api.Cluster{ID: "c"},
		Members:  []api.Member{{ID: "1", Name: "a", Suffrage: "voter"}},
		Warnings: []string{"the round trip to b (600ms) is longer"}, Topics: []api.Topic{api.TopicDistance}}
	first := diagnose("c", []*NodeProbe{{Endpoint: api.Endpoint{ID: "1", Name: "a"}, status: status}})[0]
	if first.Check != "distance" || first.Node != "a" || first.Verdict != "broken" {
		t.Errorf("%+v", first)
	}
}

func TestRefusedLoginsAreShownButAreNoWarning(t *testing.T) {
	status := &api.Status{Node: api.NodeStatus{ID: "1", Name: "a"}, Cluster: api.Cluster{ID: "c"},
		Members: []api.Member{{ID: "1", Name: "a", Suffrage: "voter"}}, RefusedLogins: []string{"logins as shop"}}
	for _, c := range diagnose("c", []*NodeProbe{{Endpoint: api.Endpoint{ID: "1", Name: "a"}, status: status}}) {
		if c.What == "logins as shop" && c.Node == "a" && c.Verdict == "not checked" {
			return
		}
	}
	t.Error("the refusals are not shown")
}

// Only an object that a node created is called the only copy of a key, and it stays a warning.
func TestAnObjectMayBeTheOnlyCopy(t *testing.T) {
	status := &api.Status{Node: api.NodeStatus{ID: "1", Name: "a", State: "open"}, Cluster: api.Cluster{ID: "c", Incarnation: 2},
		Members: []api.Member{{ID: "1", Name: "a", Suffrage: "voter"}}}
	for made, want := range []bool{false, true, true} {
		device := &api.DeviceDetails{Aside: []api.AsideObject{{Slot: 7, Label: "ca@1", Incarnation: uint64(made)}}}
		said := false
		for _, c := range diagnose("c", []*NodeProbe{{Endpoint: api.Endpoint{ID: "1", Name: "a"}, status: status, device: device}}) {
			said = said || strings.Contains(c.What, "only copy") && strings.Contains(c.What, "adopt 7 --node a") && c.Verdict == "warning"
		}
		if said != want {
			t.Errorf("made in incarnation %d: said %v", made, said)
		}
	}
}
