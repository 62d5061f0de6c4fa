package clustercmd

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestProblemsOfARestartAreReportedOnce(t *testing.T) {
	probes := ward3()
	for _, probe := range probes {
		probe.status.Warnings, probe.status.Topics = []string{"file", "secret"}, []api.Topic{api.TopicRestart, api.TopicRestart}
		probe.status.WarningCauses = map[string]api.Cause{"file": api.CauseFileDamaged}
		probe.status.Node.Unchecked = []string{"a prompt"}
	}
	var got []string
	for _, c := range diagnose("ours", probes) {
		got = append(got, fmt.Sprintf("%s: %s", c.Verdict, c.What))
	}
	want := []string{"broken: file", "warning: secret", "not checked: a restart of a, b, c also depends on a prompt"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestASealedNodeIsToldFromAStoppedOne(t *testing.T) {
	health, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer health.Close()
	p := &prober{probes: ward3()}
	p.probes[0].status.Members[1].SealedPorts = []uint16{uint16(health.Addr().(*net.TCPAddr).Port)}
	for _, probe := range p.probes[1:] {
		probe.Address = "127.0.0.1:1"
		probe.silent()
	}
	p.detectSealed(t.Context())
	for i, want := range map[int]string{1: "appears to be running", 2: "it is stopped, or"} {
		if got := p.probes[i].ExplainFailure().conclusion; !strings.Contains(got, want) {
			t.Errorf("node %d: got %q, want %q", i, got, want)
		}
	}
}

func TestALostShareDoesNotCallForMissingNodes(t *testing.T) {
	probes := ward3()
	for _, probe := range probes {
		probe.status.CanLose.Nodes, probe.status.Restore.Holders = 0, []string{"b", "c"}
		probe.status.Members[0].Share = &api.ShareHealth{}
	}
	causes := diagnose("ours", probes)
	i := slices.IndexFunc(causes, func(c Cause) bool { return c.Check == "margin" })
	if i < 0 || !strings.Contains(causes[i].Fix, "of a: nodectl cluster change --reshare") {
		t.Errorf("the findings are %+v", causes)
	}
}
