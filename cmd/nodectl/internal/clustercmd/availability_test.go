package clustercmd

import (
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

func TestFindAvailability(t *testing.T) {
	now := time.Date(2030, 1, 1, 12, 7, 0, 0, time.UTC)
	for want, change := range map[string]func(a, b, c *NodeProbe){
		"Keys work on 3 of 3 nodes.":                                       func(_, _, _ *NodeProbe) {},
		"Keys work on 2 of 3 nodes. There is no response from c.":          func(_, _, c *NodeProbe) { c.silent() },
		"Keys work on 2 of 3 nodes. It is unknown whether keys work on a.": func(a, _, _ *NodeProbe) { a.status.Availability = nil },
		"Keys work on 2 of 3 nodes. Key operations fail on c.": func(_, _, c *NodeProbe) {
			c.status = &api.Status{Node: api.NodeStatus{Name: "c", State: api.StateSealed}}
		},
		"Keys work on 3 of 3 nodes, but on c only until 13:07 UTC. " +
			"Do not restart the nodes that have this deadline: a node restarted without a quorum may serve no key.": func(_, _, c *NodeProbe) {
			c.status.Availability.Nodes[0].Until = now.Add(time.Hour)
		},
		"Not all keys work. The others work on 3 of 3 nodes. No working device is known for 2 key versions.": func(a, _, _ *NodeProbe) {
			a.status.KeyClasses = []api.KeyClass{{Versions: 2}, {Versions: 5, Nodes: []string{a.ID}}}
		},
		"Keys are not known to work on any node. There is no response from a, b, c.": func(a, b, c *NodeProbe) { a.silent(); b.silent(); c.silent() },
		"": func(a, b, c *NodeProbe) { a.status.Availability = nil; b.tells(nil); c.silent() },
	} {
		probes := ward3()
		for _, p := range probes {
			p.status.Availability = &api.Availability{Nodes: []api.NodeAvailability{{ID: p.ID, State: api.KeysWorking}}}
		}
		change(probes[0], probes[1], probes[2])
		if got := strings.Join(safety.DescribeAvailability(findAvailability("ours", probes), now), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestDiagnoseNamesTheRestoreOntoNewMachines(t *testing.T) {
	probes := ward3()
	for i, p := range probes {
		p.silent()
		if fix := diagnose("ours", probes)[0].Fix; strings.Contains(fix, "#if-all-machines-are-lost") != (i == 2) {
			t.Errorf("with %d nodes down: %s", i+1, fix)
		}
	}
}

// A destroyed machine does not refuse connections, so it looks the same as one behind a network partition.
func TestDiagnoseNamesTheRestoreIfTwoMachinesAreUnreachable(t *testing.T) {
	probes := ward3()
	probes[1].fails(syscall.EHOSTUNREACH)
	probes[2].fails(syscall.EHOSTUNREACH)
	probes[0].misses(1, 2)
	probes[0].status.Quorum = false
	fix := diagnose("ours", probes)[0].Fix
	for _, want := range []string{"nothing to restore", "lost for good", restoreAdvice} {
		if !strings.Contains(fix, want) {
			t.Errorf("the fix does not mention %q: %s", want, fix)
		}
	}
}

func TestDiagnoseAdvisesARestoreIfTheSurvivorWasRestarted(t *testing.T) {
	for _, hasSnapshot := range []bool{true, false} {
		probes := ward3()
		probes[1].silent()
		probes[2].silent()
		probes[0].misses(1, 2)
		survivor := probes[0].status
		survivor.Quorum, survivor.StateAgeSeconds = false, -1
		if !hasSnapshot {
			survivor.Members = nil
		}
		if fix := diagnose("ours", probes)[0].Fix; !strings.Contains(fix, restoreAdvice) {
			t.Errorf("with a snapshot = %v, the fix does not advise a restore: %s", hasSnapshot, fix)
		}
	}
}

func TestDiagnoseAdvisesARestoreOfHeldNodesOnlyWithoutAQuorum(t *testing.T) {
	for count := 1; count <= 3; count++ {
		probes := ward3()
		probes[2].status.Quorum = count == 1
		for _, p := range probes[:count] {
			node := api.NodeStatus{ID: p.ID, Name: p.Name, State: api.StateUnready, Cause: api.CauseHeld}
			p.status = &api.Status{Cluster: api.Cluster{ID: "ours"}, Node: node}
		}
		causes := diagnose("ours", probes)
		held := slices.DeleteFunc(slices.Clone(causes), func(c Cause) bool { return c.Check != "held" })
		if len(held) != count || (count == 3 && len(causes) != count) {
			t.Fatalf("with %d held nodes: %+v", count, causes)
		}
		if fix := held[0].Fix; strings.Contains(fix, restoreAdvice) != (count > 1) {
			t.Errorf("with %d held nodes: %s", count, fix)
		}
	}
}
