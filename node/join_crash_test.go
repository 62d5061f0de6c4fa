package node_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// Row 24 of the crash table: if an init ends before Raft's bootstrap, it is finished by
// another init, but only with the same operators.
func TestCrashInInit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.NewMember()
		m.Start()
		alice, mallory := nodetest.NewOperator("alice"), nodetest.NewOperator("mallory")
		cut, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := m.Init(cut, node.InitOptions{Operators: []fsm.Operator{alice.Public()}}); err == nil {
			t.Fatal("the init was not interrupted")
		}
		if len(clustertest.ReadFile(m.Config.Memory, "identity")) == 0 || len(clustertest.ReadFile(m.Config.Memory, "pins")) == 0 {
			t.Fatal("the init was interrupted before the identity and the pins were written")
		}
		begun := m.Cluster()
		m.Restart()
		virtualtime.Sleep(time.Minute) // longer than a request waits for a leader
		if _, err := m.Init(t.Context(), node.InitOptions{Operators: []fsm.Operator{mallory.Public()}}); err == nil {
			t.Error("an init with another operator finishes it")
		}
		id, err := m.Init(t.Context(), node.InitOptions{Operators: []fsm.Operator{alice.Public()}})
		if err != nil || id != begun {
			t.Fatalf("init again: cluster %v, was %v: %v", id, begun, err)
		}
		if cluster, ok := m.View().Cluster(); !ok || cluster.ID != id {
			t.Error("there is no cluster")
		}
	})
}

// Row 25: a node that dies as soon as it is admitted catches up by itself.
func TestCrashInJoin(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		m := c.NewMember()
		m.Start()
		if err := m.Join(t.Context(), c.Token()); err != nil {
			t.Fatal(err)
		}
		m.Restart()
		c.Eventually("it votes", func() bool {
			row, ok := m.View().Member(m.ID())
			return ok && row.Voter
		})
	})
}

// A node whose join was interrupted can be in the cluster file, and yet in no cluster.
func TestAClientPassesOverANodeInNoCluster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 1, nodetest.Options{Blank: true})
		member, outside := c.Leader(), c.NewMember()
		outside.Start()
		remote := clustertest.Dial(c, c.Operators[0], outside, member)
		remote.Prefer(outside.Addr())
		if _, err := remote.ClusterStatus(t.Context()); err != nil {
			t.Error(err)
		}
		member.Close()
		if _, err := remote.ClusterStatus(t.Context()); !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
			t.Errorf("without the member: %v", err)
		}
	})
}
