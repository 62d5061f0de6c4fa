package clustercmd

import (
	"crypto/tls"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// ward3 returns the answers of three healthy nodes.
func ward3() []*NodeProbe {
	var all []*NodeProbe
	for i := range 3 {
		st := &api.Status{
			Cluster: api.Cluster{ID: "ours"},
			Quorum:  true, CommandVersion: 3, DKEK: api.DKEK{State: "proven", Proven: true, KCV: "ab", Threshold: 2}, CanLose: api.CanLose{Nodes: 1},
			Restore: api.Restore{Possible: true, Needed: 2, Holders: []string{"a", "b", "c"}},
			Node: api.NodeStatus{
				ID: fmt.Sprint(i), Name: "abc"[i : i+1], State: api.StateOpen, Applied: 9, Digest: "d", Disk: &api.Disk{Size: 1 << 40, Free: 1 << 39},
			},
		}
		for j := range 3 {
			st.Members = append(st.Members,
				api.Member{ID: fmt.Sprint(j), Name: "abc"[j : j+1], Suffrage: "voter", Reachable: true, ReadsTo: 3, Address: "x", APIAddress: "x"})
		}
		all = append(all, &NodeProbe{
			Endpoint: api.Endpoint{ID: st.Node.ID, Name: st.Node.Name, Address: "unix:/none"}, status: st,
			device: &api.DeviceDetails{Device: api.Device{Kind: "soft", Serial: "S", State: "ready", KCV: "ab"}, UserTries: 3, SOTries: 15},
		})
	}
	return all
}

// misses makes a node say that others do not answer it.
func (w *NodeProbe) misses(others ...int) {
	for _, i := range others {
		w.status.Members[i].Reachable, w.status.Members[i].SilentSeconds = false, 90
	}
}

// looksFor makes a node without a quorum say that others do not answer at the addresses that it
// knows.
func (w *NodeProbe) looksFor(others ...*NodeProbe) {
	w.status.Quorum = false
	for _, other := range others {
		w.status.Node.Silent = append(w.status.Node.Silent, other.ID)
	}
	w.status.Warnings, w.status.Topics = []string{"no member answers"}, []api.Topic{api.TopicAddress}
}

func (w *NodeProbe) silent() { w.fails(syscall.ECONNREFUSED) }

func (w *NodeProbe) fails(err error) { w.status, w.device, w.Err = nil, nil, err }

// tells makes a node tell only its health, because of err.
func (w *NodeProbe) tells(err error) {
	w.fails(err)
	w.health = &api.Health{State: api.StateOpen, Quorum: true}
}

// Each combination of answers leads to exactly these findings.
func TestDiagnoseConcludes(t *testing.T) {
	for name, test := range map[string]struct {
		says func(a, b, c *NodeProbe)
		want []string // verdict, node, check, and the beginning of the text; there are no other findings
	}{
		"all is well": {func(a, b, c *NodeProbe) {}, []string{"ok//cluster/3 of 3 members respond"}},
		"c was replaced": {func(a, b, c *NodeProbe) {
			c.silent()
			a.misses(2)
			b.misses(2)
			a.status.Members[2].ReplacedBy, b.status.Members[2].ReplacedBy = "d", "d"
			a.status.CanLose.Nodes, b.status.CanLose.Nodes = 0, 0
		}, []string{
			"warning/c/member/the node was replaced by d, and is still a member", "warning//margin/the cluster cannot tolerate the loss of another node",
			"ok//cluster/2 of 3 members respond",
		}},
		"c is cut off": {func(a, b, c *NodeProbe) {
			a.misses(2)
			b.misses(2)
			c.misses(0, 1)
			c.status.Quorum, c.status.StateAgeSeconds = false, 90
		}, []string{"broken/c/quorum/the node has had no contact with the quorum for 1 minute 30 seconds",
			"broken/c/network/this node and a, b do not reach each other"}},
		"nobody reaches anybody": {func(a, b, c *NodeProbe) {
			a.misses(1, 2)
			b.misses(0, 2)
			c.misses(0, 1)
			for _, w := range []*NodeProbe{a, b, c} {
				w.status.Quorum = false
			}
		}, []string{
			"broken//quorum/no quorum, although 3 of 3 voters are running and 2 are enough", "broken/a/network/this node and b, c do not",
			"broken/b/network/this node and c do not",
		}},
		"a has yet to notice that it is alone": {func(a, b, c *NodeProbe) { b.silent(); c.silent(); a.misses(1, 2) },
			[]string{"broken//quorum/no quorum: 1 of 3 voters are active, and 2 are needed", "broken/b/node/the node is down",
				"broken/c/node/the node is down"}},
		"c does not reach the others": {func(a, b, c *NodeProbe) { c.misses(0, 1) },
			[]string{"broken/c/network/this node cannot reach a, b, but they reach it"}},
		"b does not reach c": {func(a, b, c *NodeProbe) { b.misses(2) }, []string{"broken/c/network/this node reaches b, but they do not reach it"}},
		"c is not reached from here only": {func(a, b, c *NodeProbe) { c.silent() },
			[]string{"warning/c/node/the node responds to a, b, but not to this command: nothing listens at unix:/none", "ok//cluster/2 of 3 members respond"}},
		"c is down": {func(a, b, c *NodeProbe) { c.silent(); a.misses(2); b.misses(2) },
			[]string{"broken/c/node/the node is down: nothing listens at unix:/none: " +
				"it is stopped, or is waiting for its seal secret; it has not responded to a, b for 1 minute 30 seconds"}},
		"nobody answers": {func(a, b, c *NodeProbe) { a.silent(); b.silent(); c.silent() },
			[]string{
				"broken//quorum/no node returned its status; 3 queried", "broken/a/node/the node is down",
				"broken/b/node/the node is down", "broken/c/node/the node is down",
			}},
		"only a answers, and the others may go on without it": {func(a, b, c *NodeProbe) {
			b.fails(syscall.EHOSTUNREACH)
			c.fails(syscall.EHOSTUNREACH)
			a.misses(1, 2)
			a.status.Quorum = false
		}, []string{"broken//quorum/no quorum is visible from this machine: " +
			"1 of 3 voters are active, and b, c, which cannot be reached from here, may have one",
			"broken/b/node/the node does not respond: unix:/none cannot be reached; it has not responded to a", "broken/c/node/the node does not respond"}},
		"only a tells all, and the others have a quorum without it": {func(a, b, c *NodeProbe) {
			b.tells(nil)
			c.tells(nil)
			a.misses(1, 2)
			a.status.Quorum = false
		}, []string{"broken/a/quorum/the node has had no contact with the quorum, although other nodes have",
			"not checked/b/node/without an authorised key, the node reports", "not checked/c/node/"}},
		"only a tells all, and nobody has a quorum": {func(a, b, c *NodeProbe) {
			b.tells(nil)
			c.tells(nil)
			a.misses(1, 2)
			a.status.Quorum, b.health.Quorum, c.health.Quorum = false, false, false
		}, []string{
			"broken//quorum/no quorum, although 3 of 3 voters are running",
			"not checked/b/node/without an authorised key, the node reports only that it is open, and has no quorum", "not checked/c/node/",
		}},
		"only a answers, and one other may run": {func(a, b, c *NodeProbe) {
			b.fails(syscall.EHOSTUNREACH)
			c.silent()
			a.misses(1, 2)
			a.status.Quorum = false
		}, []string{
			"broken//quorum/no quorum: 1 of 3 voters are active, and 2 are needed. Bring back at least 1 of: b, c",
			"broken/b/node/the node does not respond", "broken/c/node/the node is down",
		}},
		"this user may not open the socket": {func(a, b, c *NodeProbe) { c.fails(syscall.EACCES) },
			[]string{"warning/c/node/the node responds to a, b, but not to this command: you do not have permission to open unix:/none", "ok//"}},
		"c's name is not known here": {func(a, b, c *NodeProbe) { c.fails(&net.DNSError{Name: "c.example", IsNotFound: true}) },
			[]string{"warning/c/node/the node responds to a, b, but not to this command: the name c.example cannot be resolved on this machine", "ok//"}},
		"no TLS at c's port": {func(a, b, c *NodeProbe) { c.fails(tls.RecordHeaderError{}) },
			[]string{"warning/c/node/the node responds to a, b, but not to this command: a program other than a node responds at unix:/none", "ok//"}},
		"without a key": {func(a, b, c *NodeProbe) { c.tells(nil) },
			[]string{"not checked/c/node/without an authorised key, the node reports only that it is open", "ok//cluster/"}},
		"with a key that may not": {func(a, b, c *NodeProbe) {
			for _, w := range []*NodeProbe{a, b, c} {
				w.tells(&api.Error{Code: api.CodeForbidden})
			}
		}, []string{
			"broken//key/without an authorised key, nodes report only their health; 3 queried",
			"not checked/a/node/", "not checked/b/node/", "not checked/c/node/",
		}},
		"c waits for its PIN": {func(a, b, c *NodeProbe) {
			c.status.Node.State, c.status.Node.Missing = api.StateSealed, "sealed: no PIN"
			c.device.State, c.device.Why = "locked", "no PIN"
		}, []string{"broken/c/device/soft S is locked: no PIN"}},
		"c waits for its seal secret": {func(a, b, c *NodeProbe) {
			c.status.Node = api.NodeStatus{Name: "c", State: api.StateSealed, Missing: "sealed: no secret"}
		},
			[]string{"broken/c/sealed/sealed: no secret"}},
		"c is in no cluster": {func(a, b, c *NodeProbe) {
			c.ID, c.status = "new", &api.Status{Node: api.NodeStatus{ID: "new", Name: "d", State: api.StateUnready}}
		}, []string{"broken/c/cluster/the node is in no cluster",
			"warning/c/node/the node responds to a, b, but not to this command: its address is not known"}},
		"c is of another cluster": {func(a, b, c *NodeProbe) { c.ID, c.status.Cluster.ID, c.status.Node.Applied = "new", "theirs", 99 },
			[]string{"warning/c/node/", "warning/c/cluster/the node is in another cluster, theirs", "ok//cluster/2 of 3"}},
		"c waits for the state of the cluster": {func(a, b, c *NodeProbe) {
			c.status.Members, c.status.Quorum, c.status.Node.State, c.status.Node.Missing = nil, false, api.StateUnready, "the state has yet to arrive"
		}, []string{"broken/c/quorum/the node has had no contact with the quorum"}},
		"c has moved, and has no state yet": {func(a, b, c *NodeProbe) {
			a.misses(2)
			b.misses(2)
			c.looksFor(a, b)
			c.status.Members = nil
		}, []string{"broken/c/quorum/the node has had no contact with the quorum", "broken/c/address/no member answers"}},
		"all have moved, and c has the former addresses": {func(a, b, c *NodeProbe) {
			for _, w := range []*NodeProbe{a, b, c} {
				w.status.Node.Address = "new " + w.Name
			}
			for _, w := range []*NodeProbe{a, b} {
				w.status.Members[0].Address, w.status.Members[1].Address = "new a", "new b"
				w.misses(2)
			}
			c.misses(0, 1)
			c.looksFor(a, b)
		}, []string{"broken/c/quorum/the node has had no contact with the quorum", "broken/c/address/no member answers"}},
		"c is cut off, and nobody has moved": {func(a, b, c *NodeProbe) {
			for _, w := range []*NodeProbe{a, b, c} {
				w.status.Node.Address = "x"
			}
			a.misses(2)
			b.misses(2)
			c.misses(0, 1)
			c.looksFor(a, b)
		}, []string{"broken/c/quorum/the node has had no contact with the quorum", "broken/c/network/this node and a, b do not reach each other",
			"broken/c/address/no member answers"}},
		"c does not know yet whose its objects are": {func(a, b, c *NodeProbe) { c.device.UnknownObjects = 2 },
			[]string{"not checked/c/device/2 objects in the device cannot be identified", "ok//cluster/"}},
		"c's device is gone, and says so twice": {func(a, b, c *NodeProbe) {
			c.status.Node.State, c.status.Node.Missing = api.StateUnready, "the device is gone"
			c.device.State, c.device.Why = "gone", "pulled"
		}, []string{"broken/c/device/soft S is gone: pulled"}},
		"c has not found its device since its start": {func(a, b, c *NodeProbe) {
			c.device.State, c.device.Kind, c.device.Serial = "gone", "", ""
		}, []string{"broken/c/device/its device is gone"}},
		"c's device has another DKEK": {func(a, b, c *NodeProbe) { c.device.State, c.device.KCV = "foreign DKEK", "cd" },
			[]string{"broken/c/device/soft S holds a DKEK that is not the cluster's"}},
		"c's device is blank": {func(a, b, c *NodeProbe) {
			c.device.State, c.device.KCV, c.device.UserTries, c.device.SOTries = "blank", "", 0, 0
		},
			[]string{"broken/c/device/soft S (blank) does not hold the DKEK"}},
		"c's PINs": {func(a, b, c *NodeProbe) { c.device.UserTries, c.device.SOTries = 0, 2 },
			[]string{"broken/c/PIN tries/the PIN is blocked", "warning/c/SO-PIN tries/2 left"}},
		"c's SO-PIN is blocked, and its keys work": {func(a, b, c *NodeProbe) { c.device.SOTries = 0 },
			[]string{"warning/c/SO-PIN tries/the SO-PIN is permanently blocked", "ok//"}},
		"disks": {func(a, b, c *NodeProbe) { b.status.Node.Disk.Free, c.status.Node.Disk.Free = 100<<20, 0 },
			[]string{"broken/c/disk/0 MiB", "warning/b/disk/100 MiB"}},
		"c differs": {func(a, b, c *NodeProbe) { c.status.Node.Digest = "e" }, []string{"broken/c/state/its state after entry 9 differs from that of a, b"}},
		"a and c differ, and nobody knows who is right": {func(a, b, c *NodeProbe) { b.silent(); c.status.Node.Digest = "e" },
			[]string{"broken//state/the states of a, c after entry 9 differ, and no majority shows which is right", "warning/b/node/"}},
		"c lags": {func(a, b, c *NodeProbe) { c.status.Node.Applied, c.lag = 2, 7 }, []string{"warning/c/log/the node's log lags by 7 entries",
			"ok//cluster/"}},
		"a share too few": {func(a, b, c *NodeProbe) {
			a.status.Restore = api.Restore{Needed: 2, Holders: []string{"a"}, Why: "shares are lost"}
		}, []string{"broken//shares/no device could be replaced now: shares are lost. 1 more must come back"}},
		"shares are lost for good": {func(a, b, c *NodeProbe) {
			a.status.Restore = api.Restore{Needed: 2, Holders: []string{"a"}, Why: "shares are lost"}
			a.status.Warnings, a.status.Topics = []string{"beyond reach"}, []api.Topic{api.TopicLost}
		}, []string{"broken//lost/beyond reach"}},
		"no voter may be lost": {func(a, b, c *NodeProbe) { a.status.CanLose = api.CanLose{Shares: 1} },
			[]string{"warning//margin/the cluster cannot tolerate the loss of another node: losing another voter would leave no quorum", "ok//"}},
		"c holds a version back": {func(a, b, c *NodeProbe) { a.status.Members[0].ReadsTo, a.status.Members[1].ReadsTo = 4, 4 },
			[]string{"warning/c/version/the node supports command versions up to 3 only", "ok//cluster/"}},
		"the host has removed c": {func(a, b, c *NodeProbe) {
			at := time.Unix(1e9, 0)
			a.status.Members[2].Removal = &api.Removal{At: &at}
		}, []string{
			"warning/c/removal/the node's server has left the host program's Raft cluster; the custodian will be removed at 2001-09-09T01:46:40Z, unless",
			"ok//cluster/",
		}},
		"the host has removed c, whose share is needed": {func(a, b, c *NodeProbe) { a.status.Members[2].Removal = &api.Removal{Prevented: "too few"} },
			[]string{
				"warning/c/removal/the node's server has left the host program's Raft cluster; the custodian stays a member, since it cannot be removed: " +
					"too few",
				"ok//cluster/",
			}},
		"a ceremony waits": {func(a, b, c *NodeProbe) {
			a.status.Ceremonies = []api.Ceremony{
				{ID: "1", Kind: "drill", State: api.CeremonyOpen, Needed: 2, ExpiresAt: time.Unix(1e9, 0), Approvals: make([]api.Approval, 1)},
			}
		}, []string{"warning//ceremony/drill 1 has 1 of 2 approvals, and expires at 2001-09-09T01:46:40Z", "ok//cluster/"}},
		"d leads the host's log without a custodian": {func(a, b, c *NodeProbe) {
			for _, w := range []*NodeProbe{a, b, c} {
				w.status.Quorum, w.status.HostLog = false, &api.HostLog{Leader: "d", WithoutCustodian: []string{"d", "e"}}
				w.status.Warnings, w.status.Topics = []string{"d leads"}, []api.Topic{api.TopicLeader}
			}
		}, []string{"broken/d/leader/this server is the host program's leader, but has no custodian",
			"warning/e/custodian/this server belongs to the host program's Raft cluster"}},
		"d has no custodian, and b leads the host's log": {func(a, b, c *NodeProbe) {
			a.status.HostLog = &api.HostLog{Leader: "b", WithoutCustodian: []string{"d"}}
		}, []string{"warning/d/custodian/this server belongs to the host program's Raft cluster", "ok//cluster/3 of 3"}},
		"c leads the host's log, and its custodian is down": {func(a, b, c *NodeProbe) {
			c.silent()
			for _, w := range []*NodeProbe{a, b} {
				w.misses(2)
				w.status.Quorum, w.status.HostLog = false, &api.HostLog{Leader: "c"}
				w.status.Warnings, w.status.Topics = []string{"c leads"}, []api.Topic{api.TopicLeader}
			}
		}, []string{"broken/c/leader/this server is the host program's leader, but its custodian does not respond", "broken/c/node/the node is down"}},
		"the program around the nodes was restored": {func(a, b, c *NodeProbe) {
			for _, w := range []*NodeProbe{b, c} {
				w.status.Warnings, w.status.Topics = []string{"put back"}, []api.Topic{api.TopicRestored}
			}
			c.status.Node.State, c.status.Node.Missing = api.StateUnready, "put back"
		}, []string{"broken//restored/the host program was restored from a backup, as b, c noticed: changes are refused"}},
		"what nodes warn of": {func(a, b, c *NodeProbe) {
			a.status.Warnings, a.status.Topics = []string{"no quorum", "a's clock", "few copies"}, []api.Topic{api.TopicQuorum, api.TopicClock, api.TopicCopies}
			b.status.Warnings, b.status.Topics = []string{"on this node: x", "b's clock"}, []api.Topic{api.TopicRecord, api.TopicClock}
			c.status.Warnings, c.status.Topics = []string{"c's certificate"}, []api.Topic{api.TopicCertificate}
		}, []string{"broken//clock/a's clock", "broken/b/record/on this node: x", "warning//copies/few copies", "warning/c/certificate/c's certificate"}},
		"a relays a warning of b": {func(a, b, c *NodeProbe) {
			a.status.Warnings, a.status.Topics = []string{"on b: x"}, []api.Topic{api.TopicRecord}
			a.status.WarningMembers = map[string]string{"on b: x": "b"}
			b.status.Warnings, b.status.Topics = []string{"on this node: x"}, []api.Topic{api.TopicRecord}
		}, []string{"broken/b/record/on this node: x"}},
		"logins fail at b and c": {func(a, b, c *NodeProbe) {
			b.status.Warnings, b.status.Topics = []string{"no host"}, []api.Topic{api.TopicLogin}
			c.status.Warnings, c.status.Topics = []string{"no keys"}, []api.Topic{api.TopicLogin}
			b.status.WarningCauses = map[string]api.Cause{"no host": api.CauseJWKSFails}
			c.status.WarningCauses = map[string]api.Cause{"no keys": api.CauseJWKSFails}
		}, []string{"warning/b/login/no host", "warning/c/login/no keys", "ok//cluster/"}},
	} {
		t.Run(name, func(t *testing.T) {
			heard := ward3()
			test.says(heard[0], heard[1], heard[2])
			var got []string
			for _, c := range diagnose("ours", heard) {
				if c.Verdict != devicecmd.VerdictOK && c.Verdict != devicecmd.VerdictUnchecked && c.Fix == "" &&
					!slices.Contains([]string{"clock", "copies", "record", "lost", "address"}, c.Check) {
					t.Errorf("nothing mends %+v", c)
				}
				got = append(got, fmt.Sprintf("%s/%s/%s/%s", c.Verdict, c.Node, c.Check, c.What))
			}
			if !slices.EqualFunc(got, test.want, strings.HasPrefix) {
				t.Errorf("found\n%s\nand not\n%s", strings.Join(got, "\n"), strings.Join(test.want, "\n"))
			}
		})
	}
}

// After a restore of the program around the nodes, the finding names the command that mends it.
func TestDiagnoseSaysHowToGoOn(t *testing.T) {
	heard := ward3()
	for _, w := range heard {
		w.status.Node.Embedded = true
	}
	b := heard[1].status
	b.Warnings, b.Topics = []string{"put back"}, []api.Topic{api.TopicRestored}
	if worst := diagnose("ours", heard)[0]; !strings.HasPrefix(worst.Fix, "the operators run nodectl cluster restore") {
		t.Errorf("%+v", worst)
	}
}

// After a restore each node shows the state that it had reached, and no entries arrive. None of them is slow.
func TestDiagnoseBlamesNoDiskAfterARestore(t *testing.T) {
	for _, restored := range []bool{false, true} {
		heard := ward3()
		heard[1].lag = 7
		if restored {
			heard[0].status.Warnings, heard[0].status.Topics = []string{"put back"}, []api.Topic{api.TopicRestored}
		}
		causes := diagnose("ours", heard)
		if slices.ContainsFunc(causes, func(c Cause) bool { return c.Check == "log" }) == restored {
			t.Errorf("restored: %v: %+v", restored, causes)
		}
	}
}

// For nodes inside another program, nothing names the service, log or socket of nodectl run.
func TestDiagnoseInAnotherProgram(t *testing.T) {
	for _, embedded := range []bool{false, true} {
		heard := ward3()
		a, b, c := heard[0], heard[1], heard[2]
		for _, w := range []*NodeProbe{a, b} {
			w.status.Node.Embedded = embedded
			w.misses(2)
		}
		b.status.Node.State, b.status.Node.Missing = api.StateUnready, "something else"
		a.device.Restored = &api.Restored{Failed: 1, Total: 2}
		c.silent()
		var said strings.Builder
		for _, cause := range diagnose("ours", heard) {
			said.WriteString(cause.Fix + "\n")
		}
		for _, own := range []string{"systemctl status keycustodian", "journalctl -u keycustodian", "/run/keycustodian/socket"} {
			if strings.Contains(said.String(), own) == embedded {
				t.Errorf("inside another program: %v:\n%s", embedded, said.String())
			}
		}
	}
}

func TestDiagnoseEmbeddedNodesWithoutACluster(t *testing.T) {
	heard := ward3()
	for _, w := range heard {
		w.status.Node.Embedded, w.status.Cluster.ID = true, ""
	}
	var fixes string
	for _, cause := range diagnose("ours", heard) {
		fixes += cause.Fix + "\n"
	}
	if strings.Contains(fixes, "/run/keycustodian") || !strings.Contains(fixes, "node prepare") {
		t.Errorf("the advice does not suit an embedded node:\n%s", fixes)
	}
}

// Each advice is one that can be followed: while a ceremony may be filling a device, another one is
// not opened for it, and why keys were not loaded is only in the node's log.
func TestAdviceForDevices(t *testing.T) {
	const replace = `nodectl device replace --node c --reason "new device"`
	for name, test := range map[string]struct {
		says func(a, c *NodeProbe)
		want string
	}{
		"blank": {func(_, c *NodeProbe) { c.device.State, c.device.KCV = "blank", "" }, replace},
		"blank, and a ceremony waits": {func(a, c *NodeProbe) {
			c.device.State, c.device.KCV = "blank", ""
			a.status.Ceremonies = []api.Ceremony{{ID: "7", Kind: "provision", State: api.CeremonyOpen}}
		}, "ceremony 7 needs approval to provision a device: nodectl approve 7; only if it is for another device: " + replace},
		"half filled by a ceremony": {func(a, c *NodeProbe) {
			c.device.State, c.device.KCV = "shares missing", ""
			a.status.Ceremonies = []api.Ceremony{{ID: "7", Kind: "provision", State: api.CeremonyApproved}}
		}, "ceremony 7 is provisioning a device: nodectl ceremony show 7; only if it is for another device: put back"},
		"another ceremony": {func(a, c *NodeProbe) {
			c.device.State, c.device.KCV = "blank", ""
			a.status.Ceremonies = []api.Ceremony{{ID: "7", Kind: "govern", State: api.CeremonyOpen}}
		}, replace},
		"keys that were not loaded": {func(_, c *NodeProbe) { c.device.Restored = &api.Restored{Total: 3, Failed: 2} },
			"the node retries automatically, and logs the cause"},
	} {
		t.Run(name, func(t *testing.T) {
			heard := ward3()
			test.says(heard[0], heard[2])
			causes := diagnose("ours", heard)
			at := slices.IndexFunc(causes, func(c Cause) bool { return c.Node == "c" && c.Check == "device" })
			if at < 0 || !strings.HasPrefix(causes[at].Fix, test.want) {
				t.Errorf("%+v does not advise %q", causes, test.want)
			}
		})
	}
}

// The cluster cannot go on from a backup from before it began, so the finding asks for a later one.
func TestDiagnoseAsksForALaterBackup(t *testing.T) {
	heard := ward3()
	for _, w := range heard[1:] {
		w.status.Node.BackupTooOld = true
		w.status.Warnings, w.status.Topics = []string{"too old"}, []api.Topic{api.TopicRestored}
	}
	causes := diagnose("ours", heard)
	if len(causes) != 1 || !strings.Contains(causes[0].What, "before the custodians had a cluster, as b, c noticed") ||
		!strings.HasPrefix(causes[0].Fix, "restore the host program from a backup that was made after") ||
		!strings.Contains(causes[0].Fix, "create a new cluster") {
		t.Errorf("%+v", causes)
	}
}

// A node that starts with an empty data folder has another key. Nobody is told to remove a member that
// the others reach, or to begin a second cluster.
func TestDiagnoseNamesAnEmptiedDataFolder(t *testing.T) {
	for _, reached := range []bool{false, true} {
		heard := ward3()
		heard[2].fails(&client.PinError{Address: "x"})
		want := 0
		if !reached {
			heard[0].misses(2)
			heard[1].misses(2)
			socket := &NodeProbe{
				Endpoint: api.Endpoint{Name: "c", Address: "unix:/c"}, status: &api.Status{Node: api.NodeStatus{Name: "c", State: api.StateOpen}},
			}
			heard, want = append(heard, socket), 2
		}
		causes, got := diagnose("ours", heard), 0
		for _, c := range causes {
			if strings.Contains(c.Fix, "data directory was emptied") && strings.Contains(c.Fix, "nodectl node replace c ") {
				got++
			}
			if strings.Contains(c.Fix, "cluster setup") {
				t.Errorf("a second cluster is advised: %+v", c)
			}
		}
		if got != want {
			t.Errorf("others reach it: %v: %+v", reached, causes)
		}
	}
}
