package members_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/transport"
)

// beforeAutomatic is a command version that the leader raises by itself.
const beforeAutomatic = fsm.MinLiveVersion - 1

func readAutomatic(t *testing.T, m *nodetest.Member) {
	t.Helper()
	clustertest.Must(t, clustertest.SetMaxVersion(t.Context(), m.Node, fsm.MinLiveVersion))
}

// stays checks that the command version does not change for some time.
func stays(t *testing.T, c *nodetest.Cluster, when string) {
	t.Helper()
	virtualtime.Sleep(time.Minute)
	if cluster, _ := c.Leader().View().Cluster(); cluster.Version != beforeAutomatic {
		t.Fatalf("%s the command version is %d", when, cluster.Version)
	}
}

// The leader raises the command version when every member, voter or not, has
// reported that it reads the next one.
func TestTheVersionIsRaisedAfterTheLast(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, beforeAutomatic)
		readAutomatic(t, c.Members[0])
		readAutomatic(t, c.Members[2])
		stays(t, c, "with one member that does not read it")
		status := clustertest.StatusOnSocket(t.Context(), c.Members[1].Node)
		if status.CommandVersion != beforeAutomatic {
			t.Errorf("status says command version %d", status.CommandVersion)
		}
		for _, m := range status.Members {
			if want := map[bool]uint64{true: beforeAutomatic, false: fsm.MinLiveVersion}[m.Name == "node-1"]; m.ReadsTo != want {
				t.Errorf("status says that %s reads to %d", m.Name, m.ReadsTo)
			}
		}

		// A member that was started with the new build goes back to the old one.
		c.Members[2].Restart()
		c.Eventually("it says what it reads now", func() bool {
			return reads(clustertest.StatusOnSocket(t.Context(), c.Leader().Node), "node-2", beforeAutomatic)
		})
		readAutomatic(t, c.Members[1])
		stays(t, c, "with a member that was put back")

		readAutomatic(t, c.Members[2])
		raised := 0
		c.Eventually("the version is raised", func() bool {
			for _, m := range c.Members {
				if cluster, _ := m.View().Cluster(); cluster.Version == fsm.MinLiveVersion {
					for r := range m.View().Audit(0) {
						if r.Action == "version raise" {
							raised++
						}
					}
					return true
				}
			}
			return false
		})
		if raised != fsm.MinLiveVersion-1 { // a cluster begins with version 1
			t.Errorf("%d audit records of it", raised)
		}
	})
}

func commandVersion(m *nodetest.Member) uint64 {
	return m.View().CommandVersion()
}

// beginAt makes a cluster of one node whose build reads commands up to this version.
func beginAt(t *testing.T, version uint64) (*nodetest.Cluster, *nodetest.Member) {
	c := &nodetest.Cluster{T: t, Network: transport.NewMemory(), Operators: []*nodetest.Operator{nodetest.NewOperator("alice")}}
	m := c.NewMember()
	m.Start()
	t.Cleanup(func() {
		for _, m := range c.Members {
			m.Close()
		}
		time.Sleep(time.Minute) // see nodetest: some goroutines end by their own timeouts
	})
	_ = clustertest.SetMaxVersion(t.Context(), m.Node, version) // it is in no cluster yet that it could report to
	if _, err := m.Init(t.Context(), node.InitOptions{Name: "new", Operators: []fsm.Operator{c.Operators[0].Public()}}); err != nil {
		t.Fatal(err)
	}
	return c, m
}

// When Init returns, the cluster has the newest command version of its first node. A node of an
// older build is told to upgrade, and can join with the same token after that.
func TestANewClusterHasTheNewestVersion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, first := beginAt(t, fsm.CommandVersion)
		if version := commandVersion(first); version != fsm.CommandVersion {
			t.Fatalf("the command version is %d", version)
		}
		m, token := c.NewMember(), c.Token()
		m.Start()
		_ = clustertest.SetMaxVersion(t.Context(), m.Node, fsm.CommandVersion-1)
		if err := m.Join(t.Context(), token); err == nil || !strings.Contains(err.Error(), "upgrade it first") {
			t.Fatalf("an older build joins: %v", err)
		}
		m.Restart()
		if err := m.Join(t.Context(), token); err != nil {
			t.Errorf("after its upgrade: %v", err)
		}
	})
}

// The last upgrade is followed by all steps of the command version at once, although the leader
// has just heard the member's former answer.
func TestAnUpgradedClusterHasTheNewestVersionAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, first := beginAt(t, 2)
		last := c.NewMember()
		last.Start()
		_ = clustertest.SetMaxVersion(t.Context(), last.Node, 2)
		if err := last.Join(t.Context(), c.Token()); err != nil {
			t.Fatal(err)
		}
		if err := clustertest.SetMaxVersion(t.Context(), first.Node, fsm.CommandVersion); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Minute)
		if clustertest.StatusOnSocket(t.Context(), first.Node).CommandVersion != 2 {
			t.Fatal("the version is raised before the last upgrade")
		}
		if err := clustertest.SetMaxVersion(t.Context(), last.Node, fsm.CommandVersion); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(time.Second)
		if version := commandVersion(first); version != fsm.MinLiveVersion {
			t.Errorf("after a second the command version is %d", version)
		}
	})
}

func reads(s api.Status, name string, version uint64) bool {
	for _, m := range s.Members {
		if m.Name == name {
			return m.ReadsTo == version
		}
	}
	return false
}

// Members that do not vote must also be able to read every command.
func TestTheVersionWaitsForNonvoters(t *testing.T) {
	t.Parallel()
	clustertest.SkipUnderRace(t)
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, beforeAutomatic)
		c.Eventually("the cluster is at the command version of its build", func() bool {
			cluster, _ := c.Leader().View().Cluster()
			return cluster.Version == beforeAutomatic
		})
		m := c.NewMember()
		m.Start()
		if err := m.Join(t.Context(), c.Token()); err != nil {
			t.Fatal(err)
		}
		id := m.ID()
		m.Crash()
		for _, m := range c.Members[:3] {
			readAutomatic(t, m)
		}
		stays(t, c, "with a non-voter that does not read it")
		if row, ok := c.Leader().View().Member(id); !ok || row.Voter {
			t.Errorf("the member that joined last votes, or is none: %+v", row)
		}
		c.Members = c.Members[:3]
		if err := c.Leader().ProposeAs(t.Context(), c.Operators[0].Public().Fingerprint(), &fsm.MemberRemove{Node: id}); err != nil {
			t.Fatal(err)
		}
		c.Eventually("without it the version is raised", func() bool {
			for _, m := range c.Members {
				if cluster, _ := m.View().Cluster(); cluster.Version == fsm.MinLiveVersion {
					return true
				}
			}
			return false
		})
	})
}

// A member that dies after its upgrade has recorded what it supports, and so does not hold the cluster back.
func TestADeadUpgradedMemberDoesNotBlockTheRaise(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, 2)
		readAutomatic(t, c.Members[2])
		c.Members[2].Crash()
		installThisBuild(c.Members[:2]...)
		if version := commandVersion(c.Leader()); version != fsm.MinLiveVersion {
			t.Errorf("the command version is %d", version)
		}
	})
}

// A member that died before the upgrade holds the cluster at its old version until the member is removed.
func TestBelowTheFloorOnlyNewCommandsAreRefused(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(2) }})
		clustertest.AwaitDevices(c)
		clustertest.MakeKey(t, c.Leader(), "k")
		dead, deadID := c.Members[2], c.Members[2].ID()
		dead.Crash()
		c.Members = c.Members[:2]
		installThisBuild(c.Members...)

		operator := c.Operators[0].Public().Fingerprint()
		schedule := &fsm.KeySchedule{Name: "k", Every: fsm.MinRotationInterval.Milliseconds()}
		err := c.Leader().ProposeAs(t.Context(), operator, schedule)
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(err.Error(), dead.Name) ||
			!strings.Contains(clustertest.WithHint(err), "nodectl cluster upgrade") {
			t.Fatalf("want a refusal that names %s and the upgrade, got %v", dead.Name, err)
		}
		clustertest.MakeKey(t, c.Leader(), "other")
		clustertest.Must(t, clustertest.ErrOf(c.Leader().Client().KeyDisable(t.Context(), api.KeyRequest{Key: "other"})))

		clustertest.Must(t, c.Leader().ProposeAs(t.Context(), operator, &fsm.MemberRemove{Node: deadID}))
		clustertest.Must(t, c.Follower().ProposeAs(t.Context(), operator, schedule))
		if version := commandVersion(c.Leader()); version != fsm.MinLiveVersion {
			t.Errorf("the command version is %d", version)
		}
	})
}

// Removing a dead member may need approvals, so a signer must learn which signatures the old version accepts.
func TestACeremonyReportsWhetherItTakesPrehashedSignatures(t *testing.T) {
	t.Parallel()
	for version, want := range map[uint64]bool{10: false, 11: true} {
		synctest.Test(t, func(t *testing.T) {
			c := startAt(t, version)
			var opened api.Ceremony
			clustertest.Call(c, c.Leader(), api.OperatorGovern,
				api.GovernRequest{Number: 1, Policy: &api.Policy{Copies: 2, DeleteAfterSeconds: 60}}, &opened)
			if opened.TakesPrehashed != want {
				t.Errorf("at command version %d, TakesPrehashed is %t", version, opened.TakesPrehashed)
			}
		})
	}
}
