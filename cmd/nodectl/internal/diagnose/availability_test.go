package diagnose

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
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

func TestDiagnoseNamesTheRebuild(t *testing.T) {
	probes := ward3()
	for i, p := range probes {
		p.silent()
		if fix := diagnose("ours", probes)[0].Fix; strings.Contains(fix, "repair-everything.md") != (i == 2) {
			t.Errorf("with %d nodes down: %s", i+1, fix)
		}
	}
}

// A destroyed machine does not refuse connections, so it looks the same as one behind a network partition.
func TestDiagnoseNamesTheRoutesIfTwoMachinesAreUnreachable(t *testing.T) {
	probes := ward3()
	probes[1].fails(syscall.EHOSTUNREACH)
	probes[2].fails(syscall.EHOSTUNREACH)
	probes[0].misses(1, 2)
	probes[0].status.Quorum, probes[0].status.Node.LastBackupCurrent = false, true
	fix := diagnose("ours", probes)[0].Fix
	for _, want := range []string{"nothing to recover", "lost for good", quorumRepairPage, "short route"} {
		if !strings.Contains(fix, want) {
			t.Errorf("the fix does not mention %q: %s", want, fix)
		}
	}
}

// A restarted survivor writes no last backup, so a rebuild could lose keys that its log still has.
func TestDiagnoseAdvisesARecoveryIfTheSurvivorWasRestarted(t *testing.T) {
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
		fix := diagnose("ours", probes)[0].Fix
		advisesRecovery := strings.Contains(fix, quorumRepairPage) && strings.Contains(fix, "writes no last backup")
		if !advisesRecovery || strings.Contains(fix, "short route") {
			t.Errorf("with a snapshot = %v, the fix does not advise a recovery: %s", hasSnapshot, fix)
		}
	}
}

func TestDiagnoseAdvisesARebuildOnlyIfABackupHasEveryChange(t *testing.T) {
	for name, c := range map[string]struct {
		hasOwn  bool
		offsite *api.Offsite
		want    bool
	}{
		"no backup":                  {false, nil, false},
		"the survivor's":             {true, nil, true},
		"a current off-site one":     {false, &api.Offsite{StoredBy: "vault"}, true},
		"one without the revocation": {false, &api.Offsite{StoredBy: "vault", Changes: 1, Since: time.Unix(1, 0)}, false},
	} {
		probes := ward3()
		probes[1].silent()
		probes[2].silent()
		probes[0].misses(1, 2)
		survivor := probes[0].status
		survivor.Quorum, survivor.Node.LastBackupCurrent, survivor.Offsite = false, c.hasOwn, c.offsite
		fix := diagnose("ours", probes)[0].Fix
		if strings.Contains(fix, "short route") != c.want || strings.Contains(fix, "no backup with every change") == c.want {
			t.Errorf("%s: %s", name, fix)
		}
	}
}
