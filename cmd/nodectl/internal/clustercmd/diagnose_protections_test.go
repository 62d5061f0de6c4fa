package clustercmd

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestProtectionsAreReported(t *testing.T) {
	st := &api.Status{
		Cluster: api.Cluster{ID: "1"}, Quorum: true, Node: api.NodeStatus{ID: "a", Name: "a"},
		Members: []api.Member{{ID: "a", Name: "a", Suffrage: "voter", Reachable: true}},
		Protections: []api.Protection{
			{Name: api.ProtectionBackups, State: api.ProtectionUnknown, Text: "row"},
			{Name: api.ProtectionTransitPort, State: api.ProtectionGood, Text: "row"},
			{Name: api.ProtectionKeyDevices, State: api.ProtectionBad, Text: "row"},
			{Name: api.ProtectionPlans, State: api.ProtectionBad, Text: "row"},
		},
	}
	var got []devicecmd.Verdict
	causes := diagnose("1", []*NodeProbe{{status: st}})
	for _, c := range causes {
		if c.What == "row" {
			got = append(got, c.Verdict)
		}
	}
	want := []devicecmd.Verdict{devicecmd.VerdictWarning, devicecmd.VerdictBroken, devicecmd.VerdictUnchecked}
	if !slices.Equal(got, want) || causes[0].Check != "plans" {
		t.Errorf("the causes are %+v", causes)
	}
}

func TestDiagnosisWhileRequiredSinksFail(t *testing.T) {
	heard := ward3()
	for _, w := range heard {
		w.status.Restore.Possible, w.status.CanLose.Nodes, w.status.Node.State = false, 0, api.StateUnready
		w.status.Node.Missing = "a required audit sink does not take records: nodectl cluster diagnose says why"
	}
	causes := diagnose("ours", heard)
	if slices.ContainsFunc(causes, func(c Cause) bool { return strings.Contains(c.What, "diagnose") }) {
		t.Errorf("it refers to itself: %+v", causes)
	}
	if !slices.ContainsFunc(causes, func(c Cause) bool { return c.Check == "margin" }) {
		t.Errorf("it does not say that the cluster cannot tolerate the loss of another node: %+v", causes)
	}
}

func TestAnUnwipedBuildIsOnlyAWarning(t *testing.T) {
	probes := ward3()
	before := diagnose("ours", probes)
	probes[1].status.Node.NoRuntimeSecret = true
	after := diagnose("ours", probes)
	isWarning := func(c Cause) bool {
		return c.Verdict == devicecmd.VerdictWarning && strings.Contains(c.Fix, "GOEXPERIMENT=runtimesecret") &&
			strings.Contains(c.What, "of "+probes[1].status.Node.Name+" leaves")
	}
	if len(after) != len(before)+1 || !slices.ContainsFunc(after, isWarning) {
		t.Errorf("the causes are %+v", after)
	}
}
