package api_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node that has just started never reports at the same time that it has a quorum and that
// it reaches no majority: neither before its state is complete, nor while it is alone.
func TestANodeThatStartsDoesNotContradictItself(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		m.Crash()
		m.Start()
		seen := false
		for range 2000 {
			health := healthOf(m.Node)
			seen = seen || health.Quorum
			if health.Quorum && strings.Contains(health.Missing, "no leader") {
				t.Fatalf("%+v", health)
			}
			if _, ok := m.View().Cluster(); ok && seen {
				break
			}
			virtualtime.Sleep(time.Millisecond)
		}
		if !seen {
			t.Error("it never had a quorum")
		}
	})
}

// A program can wait until its node is ready, and learn what is missing.
func TestReadySaysWhatIsMissing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		if err := c.Leader().Ready(); !errors.Is(err, node.ErrNoDKEK) {
			t.Errorf("before the DKEK is dealt: %v", err)
		}
		c.CreateDKEK()
		c.Eventually("the node is ready", func() bool { return c.Leader().Ready() == nil })
		alone := c.NewMember()
		alone.Start()
		if err := alone.Ready(); !errors.Is(err, node.ErrNoCluster) {
			t.Errorf("in no cluster: %v", err)
		}
	})
}

// A member that comes back is ready only when it has every change from its absence: until
// then, no other member should be stopped.
func TestReadyMeansCaughtUp(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		leader, back := c.Leader(), c.Follower()
		back.Crash()
		clustertest.MakeKeys(t, leader, "k", 70) // more than Raft sends at once
		for _, m := range c.Members {
			c.Network.Delay(back.Host, m.Host, 300*time.Millisecond)
		}
		back.Start()
		for !healthOf(back.Node).Ready {
			virtualtime.Sleep(time.Millisecond)
		}
		if _, known := back.View().Key("k-69"); !known {
			t.Error("it is ready although it lacks a key")
		}
	})
}

// While a node replays its log, its state may be from before the DKEK was dealt. It does
// not report then that there is no DKEK, and nobody is told to deal one.
func TestWhatIsYetToArriveIsNotMissing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
		m := c.Members[0]
		b := clustertest.NewBrowser(t, c, c.Operators[0].Key)
		c.Eventually("it knows that there is no DKEK", func() bool { return strings.Contains(healthOf(m.Node).Missing, "no DKEK yet") })
		if err := clustertest.TakeSnapshot(m.Node); err != nil {
			t.Fatal(err)
		}
		c.CreateDKEK()
		c.CrashAll()
		clustertest.ForgetCommits(m)
		m.Start()
		c.Eventually("it has read its snapshot", func() bool { _, ok := m.View().Cluster(); return ok })
		if said := healthOf(m.Node).Missing; !strings.Contains(said, "no leader") {
			t.Errorf("it says %q", said)
		}
		device, err := m.Node.Device(t.Context())
		if err != nil || errors.Is(device.Err, node.ErrNoDKEK) {
			t.Errorf("of its device it says %v, %v", device.Err, err)
		}
		status := clustertest.Decode[api.Status](t, b.Get(m, "/v1/status"))
		if status.DKEK.State != "unknown" || !strings.Contains(status.Restore.Why, "has not received the cluster's state") {
			t.Errorf("it says %q, %q", status.DKEK.State, status.Restore.Why)
		}
	})
}

// healthOf returns the health that the node reports to anybody.
func healthOf(n *node.Node) api.Health { return clustertest.APIOf(n).Health() }
