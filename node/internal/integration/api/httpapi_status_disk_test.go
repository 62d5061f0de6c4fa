package api_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Every member's status shows a full disk. This holds even after a start with a full
// disk, when the node knows nothing about its cluster except the reason. A member that
// cannot write does not count for a majority or a release.
func TestStatusCountsFullDisks(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		status := func(m *nodetest.Member) api.Status { return clustertest.StatusOnSocket(t.Context(), m.Node) }
		says := func(m *nodetest.Member, what string) bool {
			return strings.Contains(strings.Join(status(m).Warnings, "\n"), what)
		}
		make := func(m *nodetest.Member, name string) error {
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			_, err := m.CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.ECDSAP256})
			return err
		}
		stuck := c.Follower()
		// With a full disk the node cannot report its device, and a warning about that would come first.
		c.Eventually("its device is reported", func() bool { return !says(c.Leader(), stuck.Name+": its device") })
		stuck.Close()
		fill := onTightDisk(stuck.Config.Memory)
		stuck.Start()
		c.Eventually("it is there", func() bool { return status(c.Leader()).CanLose.Nodes == 1 })
		fill(true)
		if err := make(c.Leader(), "one"); err != nil {
			t.Fatal(err)
		}
		c.Eventually("the others say what is wrong", func() bool {
			return says(c.Leader(), stuck.Name+" is unready: the log cannot be written")
		})
		if s := status(c.Leader()); s.CanLose.Nodes != 0 || !s.Restore.Possible || len(s.Restore.Holders) != 2 || !s.Quorum {
			t.Errorf("with one disk full: %+v, %+v, quorum %v", s.CanLose, s.Restore, s.Quorum)
		}

		stuck.Crash()
		clustertest.ForgetCommits(stuck)
		stuck.Start()
		if err := make(c.Leader(), "two"); err != nil {
			t.Fatal(err)
		}
		c.Eventually("they still do after its start", func() bool {
			return says(c.Leader(), stuck.Name+" is unready: the log cannot be written")
		})
		c.Eventually("so does it", func() bool {
			s := status(stuck)
			return strings.Contains(s.Node.Missing, "cannot be written") && strings.Contains(s.Restore.Why, "has not received the cluster's state")
		})

		leader := c.Leader()
		var second func(bool)
		for _, m := range c.Members {
			if m != leader && m != stuck {
				m.Close()
				second = onTightDisk(m.Config.Memory)
				second(true)
				m.Start()
			}
		}
		if make(leader, "three") == nil { // a full disk is noticed only when something is written
			t.Error("a key was acknowledged although only one of three disks can be written")
		}
		c.Eventually("no majority can write", func() bool {
			s := status(leader)
			return !s.Quorum && !s.Restore.Possible && strings.Contains(s.Restore.Why, "cannot write")
		})
		fill(false)
		second(false)
		c.Eventually("all is well", func() bool {
			s := status(c.Leader())
			return s.Quorum && s.Restore.Possible && s.CanLose.Nodes == 1
		})
		virtualtime.Sleep(time.Second)
	})
}

// A full disk keeps a member out of commits, but its device still counts for the keys, unless it has failed too.
func TestAFullDiskIsNotBlamedOnTheDevice(t *testing.T) {
	t.Parallel()
	clustertest.NeedsOwnRaft(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Members[0]
		m.Close()
		fill := onTightDisk(m.Config.Memory)
		m.Start()
		create := func(name string) error {
			_, err := m.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256})
			return err
		}
		c.Eventually("a key is created", func() bool { return create("k") == nil })
		fill(true)
		if create("other") == nil {
			t.Fatal("a key was acknowledged on a full disk")
		}
		local := clustertest.LocalOf(m.Node)
		awaitStatus := func() (status api.Status) {
			c.Eventually("the disk is reported", func() bool { return local.MemberStatus(m.ID()).LogUnwritable })
			return clustertest.StatusOnSocket(t.Context(), m.Node)
		}
		status := awaitStatus()
		if len(status.KeyClasses[0].Nodes) != 1 || !strings.Contains(strings.Join(status.Warnings, "\n"), "cannot be written") {
			t.Errorf("the keys are %+v, and the warnings %q", status.KeyClasses, status.Warnings)
		}

		m.Device.Plan(hsmtest.Plan{Times: -1, Err: hsm.ErrGone})
		clustertest.DeviceOf(m.Node).Probe(t.Context())
		if classes := awaitStatus().KeyClasses; len(classes[0].Nodes) != 0 {
			t.Errorf("with a failed device, the keys are %+v", classes)
		}
	})
}
