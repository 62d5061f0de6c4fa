//go:build faults

package faults

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes die while they restore the cluster's state from a backup.
func TestCrashInARestore(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	c.AwaitAgreement()
	c.run(t, restoreRows())
}

func restoreRows() []crashRow {
	return []crashRow{{"34", crashWithRestoredStores}, {"35", crashBeforeTheMark}}
}

// restore starts a process that carries out the signed plan at a node.
func (c *crashes) restore(n *proctest.Node) {
	c.T.Helper()
	n.Run("cluster", "restore", c.Path("backup"), "--config", n.Config(), "--plan", c.plan, "--signature", c.Path("alice.sig"), "--yes")
}

// restoreAgain runs the same command again, which completes the restore.
func (c *crashes) restoreAgain(n *proctest.Node) {
	c.T.Helper()
	c.restore(n)
	if <-n.Exited; !n.State.Success() || !n.HasFile("raft/log.db") || !n.HasFile("raft-before-2/log.db") {
		c.T.Errorf("the same command again: %v", n.State)
	}
}

func crashWithRestoredStores(t *testing.T, c *crashes) {
	c.Nodectl(nil, "cluster", "backup", "--out", c.Path("backup"))
	for _, n := range c.Nodes {
		n.Stop()
	}
	c.plan = c.PlanRestore(c.Path("backup"), c.Path("alice.sig"))
	n := c.Nodes[0]
	n.DieAt("stores built")
	c.restore(n)
	n.AwaitDeath()
	if !n.HasFile("raft/log.db") || !n.HasFile("raft.new/log.db") || n.HasFile("raft-before-2") {
		t.Error("it died too early or too late")
	}
	n.DieAt("stores moved")
	c.restore(n)
	n.AwaitDeath()
	if n.HasFile("raft") || !n.HasFile("raft-before-2/log.db") {
		t.Error("it died too early or too late")
	}
	n.WithRollback(func() { c.restoreAgain(n) }) // the next row starts the node from its present state
}

// Two nodes die before the mark is written. One gets the same command again, and dies again
// after the mark. The other one is started.
func crashBeforeTheMark(t *testing.T, c *crashes) {
	for i, n := range c.Nodes[1:] {
		mark := string(n.Content("mark"))
		n.DieAt("stores laid")
		c.restore(n)
		n.AwaitDeath()
		if !n.HasFile("raft/log.db") || !n.HasFile("raft-before-2/log.db") || string(n.Content("mark")) != mark {
			t.Error("it died too early or too late")
		}
		if i == 0 {
			n.DieAt("before write members")
			c.restore(n)
			n.AwaitDeath()
			if string(n.Content("mark")) == mark {
				t.Error("the mark is the former one")
			}
			c.restoreAgain(n)
		}
	}
	for _, n := range c.Nodes {
		n.Start()
	}
	for _, n := range c.Nodes {
		n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		if stores, _ := filepath.Glob(n.File("raft*")); len(stores) != 2 {
			t.Errorf("stores: %v", stores)
		}
	}
	c.Nodectl(nil, "cluster", "refresh")
	if incarnation := c.status().Cluster.Incarnation; incarnation != 2 {
		t.Errorf("incarnation %d", incarnation)
	}
	c.create(c.Nodes[0], "after", 99)
}
