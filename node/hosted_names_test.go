package node_test

import (
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// renamed is a host's log that reports other names for its members.
type renamed struct {
	node.HostLog
	name func(string) string
}

func (r renamed) Leader() string {
	leader := r.HostLog.Leader()
	if leader == "" {
		return ""
	}
	return r.name(leader)
}

func (r renamed) Members() []node.HostMember {
	members := r.HostLog.Members()
	for i := range members {
		members[i].Name = r.name(members[i].Name)
	}
	return members
}

// restartRenamed restarts all hosts with other names for their members. It returns after
// the leader has had time to act on them: it would remove custodians at once.
func restartRenamed(cluster *nodetest.Cluster, name func(string) string) {
	cluster.CrashAll()
	for _, m := range cluster.Members {
		m.Embedder.Meddle = func(log node.HostLog) node.HostLog { return renamed{log, name} }
		m.Config.RemoveAfter = -1
		m.Start()
	}
	time.Sleep(time.Minute)
}

// If a program changes the names of its members from one start to the next, no custodian
// is lost: each one reports the name that it has in its cluster.
func TestCustodiansWithNewNames(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 5, nodetest.Options{Hosted: true})
		for _, m := range f.Members {
			m.Config.Name = "db-" + m.Name
		}
		restartRenamed(f.Cluster, func(name string) string { return "db-" + name })
		for _, m := range f.Members {
			if err := m.Err(); err == nil || !strings.Contains(err.Error(), "this node joined its cluster as "+m.Name+",") {
				t.Errorf("%s, renamed to %s, continues: %v", m.Name, m.Config.Name, err)
			}
			m.Config.Name = m.Name
		}
		restartRenamed(f.Cluster, func(name string) string { return name })
		f.Create(f.Leader(), "after", hsm.Ed25519)
		if members := slices.Collect(f.Leader().View().Members()); len(members) != 5 {
			t.Errorf("%d members are left of 5", len(members))
		}
	})
}

// If a program does not know the name of a server's custodian, no custodian is lost.
func TestAServerWithoutAName(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := clustertest.Start(t, 3, nodetest.Options{Hosted: true})
		restartRenamed(f.Cluster, func(name string) string {
			if name == f.Members[2].Name {
				return ""
			}
			return name
		})
		if members := slices.Collect(f.Members[0].View().Members()); len(members) != 3 {
			t.Errorf("%d members are left of 3", len(members))
		}
	})
}

// An Init on a log that is missing, or that lacks the member, says what the program forgot.
func TestInitOnALogThatIsNotThere(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
		m := cluster.NewMember()
		options := node.InitOptions{Operators: []node.Operator{cluster.Operators[0].Public()}}
		m.BeforeLog = func(n *node.Node) {
			if _, err := n.Init(t.Context(), options); !errors.Is(err, node.ErrNoLeader) || !strings.Contains(err.Error(), "Replica.Attach") {
				t.Errorf("without a log: %v", err)
			}
		}
		m.Embedder.Meddle = func(node.HostLog) node.HostLog {
			return renamed{node.OnRaft(cluster.Members[0].Embedder.Raft, node.RaftOptions{Tag: nodetest.Tag}), func(name string) string { return "db-" + name }}
		}
		m.Start()
		if _, err := m.Node.Init(t.Context(), options); !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), m.Name+" is not in the host") {
			t.Errorf("under a name that the log does not have: %v", err)
		}
	})
}

// The servers of many programs have addresses as IDs. The refusal says how such a program names its
// custodians.
func TestAnAddressAsAName(t *testing.T) {
	_, err := node.Open(t.Context(), node.Config{Memory: &node.Memory{}, Name: "127.0.0.1:12010"})
	if err == nil || !strings.Contains(err.Error(), "RaftOptions.Name") {
		t.Error(err)
	}
}

// A node whose API is on the port of the program around it says so when it is opened, and what to do.
func TestAnAPIOnASharedPort(t *testing.T) {
	t.Parallel()
	for _, shared := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			said := &counted{text: "set Config.APIListen"}
			c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true, Logger: slog.New(said)})
			m := c.Members[0]
			m.Close()
			if shared {
				m.Config.Network = transport.NewShared(m.Config.Listen, c.Network.Host(m.Host).Dial)
			}
			m.Start()
			if warned := said.count.Load() == 1; warned != shared {
				t.Errorf("on a shared port: %v, warned: %v", shared, warned)
			}
		})
	}
}

func TestInitWithDualControlOnAHostsLog(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cluster := nodetest.StartWith(t, 1, nodetest.Options{Hosted: true, Blank: true})
		m := cluster.NewMember()
		m.Start()
		options := node.InitOptions{Operators: []node.Operator{cluster.Operators[0].Public()}, Policy: node.Policy{DualControl: true}}
		if _, err := m.Init(t.Context(), options); err != nil {
			t.Fatal(err)
		}
		if created, ok := m.View().Cluster(); !ok || !created.Policy.DualControl {
			t.Errorf("the cluster has no dual control: %+v", created)
		}
	})
}
