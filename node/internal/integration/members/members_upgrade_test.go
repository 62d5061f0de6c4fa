package members_test

import (
	"errors"
	"slices"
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
)

// startAt starts three nodes of a build that reads commands up to this version.
func startAt(t *testing.T, version uint64) *nodetest.Cluster {
	return nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(version) }})
}

// installThisBuild restarts members as this build, and gives the leader time to raise the version.
func installThisBuild(members ...*nodetest.Member) {
	for _, m := range members {
		m.Config.Memory.ReadUpTo(0)
		m.Restart()
	}
	virtualtime.Sleep(30 * time.Second)
}

func TestOperatorsEnableANewCommandVersion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, fsm.MinLiveVersion)
		wantStatus := func(version, upgradeTo uint64) {
			t.Helper()
			if s := clustertest.StatusOnSocket(t.Context(), c.Leader().Node); s.CommandVersion != version || s.UpgradeTo != upgradeTo {
				t.Fatalf("the status has version %d, and offers %d", s.CommandVersion, s.UpgradeTo)
			}
		}
		installThisBuild(c.Members[:2]...)
		if _, err := c.Members[0].Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{}); !errors.Is(err, fsm.WrongState) ||
			!strings.Contains(err.Error(), c.Members[2].Name) {
			t.Fatalf("with an older member: %v", err)
		}
		wantStatus(fsm.MinLiveVersion, 0)

		installThisBuild(c.Members[2])
		wantStatus(fsm.MinLiveVersion, fsm.CommandVersion)
		err := clustertest.LocalOf(c.Leader().Node).RequireCommandVersion(t.Context(), fsm.CommandVersion, "a feature")
		if !errors.Is(err, fsm.WrongState) || !strings.Contains(clustertest.WithHint(err), "nodectl cluster upgrade") {
			t.Errorf("a feature that is not enabled: %v", err)
		}

		c.Members[2].Crash() // its repair may need the new version
		for range 2 {
			clustertest.Call(c, c.Leader(), api.ClusterUpgrade, api.UpgradeRequest{}, nil)
			wantStatus(fsm.CommandVersion, 0)
		}
	})
}

func TestAnUpgradeAsksTheMembersAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startAt(t, fsm.MinLiveVersion)
		installThisBuild(c.Members...)
		leader := c.Leader()
		other := clustertest.LocalOf(c.Members[(slices.Index(c.Members, leader)+1)%3].Node)
		clustertest.StatusOnSocket(t.Context(), leader.Node) // the leader keeps the members' answers for a moment
		other.SetMaxVersionForTest(fsm.MinLiveVersion)
		if _, err := leader.Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{}); !errors.Is(err, fsm.WrongState) {
			t.Fatalf("just after a member has returned to an older build: %v", err)
		}
		other.SetMaxVersionForTest(fsm.CommandVersion)
		if _, err := leader.Client().ClusterUpgrade(t.Context(), api.UpgradeRequest{}); err != nil {
			t.Errorf("just after its upgrade: %v", err)
		}
	})
}

func TestAHostedRestoreDoesNotLowerTheVersion(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, enabled := range []uint64{fsm.MinLiveVersion, fsm.CommandVersion} {
		synctest.Test(t, func(t *testing.T) {
			older := func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.MinLiveVersion) }
			c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Hosted: true, Configure: older})
			installThisBuild(c.Members...)
			restore := backUpHost(t, c)
			c.Token() // a change that the rollback discards
			if enabled > fsm.MinLiveVersion {
				clustertest.Call(c, c.Leader(), api.ClusterUpgrade, api.UpgradeRequest{}, nil)
			}
			virtualtime.Sleep(time.Second)
			for _, m := range c.Members {
				m.Restart()
			}
			virtualtime.Sleep(30 * time.Second)
			rollBackAndRestore(t, c, restore)
			virtualtime.Sleep(30 * time.Second)
			if got := commandVersion(c.Leader()); got != fsm.CommandVersion {
				t.Errorf("version %d was enabled, and the restore has %d", enabled, got)
			}
		})
	}
}

// A program calls Init at each start. The node has not read its log by then, so it takes that for an interrupted Init.
func TestARepeatedInitEnablesNothing(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Configure: func(m *nodetest.Member) { m.Config.Memory.ReadUpTo(fsm.MinLiveVersion) }})
		installThisBuild(c.Members...)
		// This is the last step of Init, which the call below reaches only if the node has not read its log yet.
		clustertest.Must(t, clustertest.LocalOf(c.Leader().Node).UpgradeNewCluster(t.Context()))
		first := c.Members[0]
		first.Crash()
		first.Start()
		_, err := first.Node.Init(t.Context(), node.InitOptions{Operators: []node.Operator{c.Operators[0].Public()}})
		if !errors.Is(err, node.ErrHasCluster) {
			clustertest.Must(t, err)
		}
		if got := commandVersion(c.Leader()); got != fsm.MinLiveVersion {
			t.Errorf("the version is %d", got)
		}
	})
}
