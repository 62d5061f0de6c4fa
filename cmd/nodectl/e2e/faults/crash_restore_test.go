//go:build faults

package faults

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// A held node and a new one die during a restore, and the operator's command dies with them. Each node then has its old
// log or the new one, and the same command finishes the restore.
func TestCrashInARestore(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	for i := range 4 { // a node that a row had added would end with that row
		c.spares = append(c.spares, c.Add(fmt.Sprintf("new-%d", i+1)))
	}
	c.run(t, restoreRows())
}

// restoreRows returns rows that each carry out a whole restore. See [secretRows] for a survivor that is not held.
func restoreRows() []crashRow {
	row := func(name string, crash func(r *restoring, held, blank *proctest.Node)) crashRow {
		return crashRow{name, func(_ *testing.T, c *crashes) {
			r := c.replaceFirstNode()
			crash(r, c.Nodes[1], c.Nodes[2])
			r.finish()
		}}
	}
	return []crashRow{
		row("32", func(r *restoring, held, blank *proctest.Node) {
			r.crashWithOldLog("before write restores", held, blank)
			r.crashWithOldLog("after write restores", held, blank)
		}),
		row("33", func(r *restoring, held, blank *proctest.Node) {
			for _, point := range []string{"restore recorded", "stores built"} {
				r.crashWithOldLog(point, held)
			}
			for _, point := range []string{"before write pins", "after write pins", "restore recorded", "stores built"} {
				r.crashWithOldLog(point, blank)
			}
		}),
		row("34", func(r *restoring, held, blank *proctest.Node) {
			r.crashWithNewLog(held, "stores moved")
			r.crashWithNewLog(blank, "stores moved")
		}),
		row("35", func(r *restoring, held, blank *proctest.Node) {
			r.crashWithNewLog(held, "stores laid", "after write recovered", "before write members", "after write members",
				"after remove held", "before write restores", "after write restores")
			r.crashWithNewLog(blank, "stores laid", "after write recovered", "before write members", "after write members",
				"after write identity", "before write restores", "after write restores")
		}),
		{"33 without logs", crashInARestoreFromABackup},
	}
}

func crashInARestoreFromABackup(_ *testing.T, c *crashes) {
	c.Nodectl(nil, "cluster", "backup", "--out", c.Path("backup"))
	r := c.newRestoring("--from", c.Path("backup"), "--accept-loss")
	for _, n := range c.Nodes {
		n.Stop()
		n.LoseLog()
	}
	c.StartSurvivors(c.Nodes...)
	r.crashWithOldLog("stores built", c.Nodes[0])
	r.crashWithNewLog(c.Nodes[0], "stores moved")
	r.finish()

	// This node has reopened in its process. A clock that is behind leaves no trace in the log.
	reopened := c.Nodes[2]
	if err := os.WriteFile(reopened.ClockFile(), []byte("-3600"), 0o600); err != nil {
		c.T.Fatal(err)
	}
	defer os.Remove(reopened.ClockFile())
	if offset := time.Until(c.status(reopened).Node.Time).Round(time.Hour); offset != -time.Hour {
		c.T.Errorf("the reopened node's clock is off by %v, want -1h", offset)
	}
}

// restoring is a restore that has not finished.
type restoring struct {
	*crashes
	args        []string       // of cluster restore
	incarnation uint64         // from before the restore
	blank       *proctest.Node // the node that joins, if any
}

// newRestoring must be called while the cluster still works.
func (c *crashes) newRestoring(args ...string) *restoring {
	c.AwaitAgreement()
	return &restoring{crashes: c, args: args, incarnation: c.status().Cluster.Incarnation}
}

// replaceFirstNode destroys the first node, holds the others, and appends a prepared node to c.Nodes.
func (c *crashes) replaceFirstNode() *restoring {
	lost := c.Nodes[0]
	r := c.newRestoring("--lost", lost.Name)
	c.Nodes = c.Nodes[1:]
	lost.Destroy()
	for _, n := range c.Nodes {
		n.Stop()
		n.Hold()
	}
	c.StartSurvivors(c.Nodes...)
	r.blank, c.spares = c.spares[0], c.spares[1:]
	r.blank.T = c.T
	c.Nodes = append(c.Nodes, r.blank)
	r.args = append(r.args, r.prepareBlank())
	return r
}

// prepareBlank runs node setup for the new node, which does not persist its set-up, and returns the node's code.
func (r *restoring) prepareBlank() string {
	r.blank.AwaitUnsealed()
	return r.Prepare(r.blank, r.Path("alice.person"))
}

// crash runs the command until nodes have died at point, and then kills the command.
func (r *restoring) crash(point string, nodes ...*proctest.Node) {
	r.T.Helper()
	for _, n := range nodes {
		n.DieAt(point)
	}
	alice := &proctest.Node{T: r.T, Name: "alice", Dir: r.Path("alice")}
	flags := []string{"--cluster", r.Path("cluster.json"), "--key", r.Path("alice.pem"), "--yes"}
	alice.Run(r.RestoreArgs(append(flags, r.args...)...)...)
	defer alice.Kill()
	for _, n := range nodes {
		select {
		case <-n.Exited:
		case <-alice.Exited:
			if _, err := os.Stat(n.FailpointFile()); err == nil { // the node removes the file before it dies
				r.T.Fatalf("the command has ended before %s reached %q\n%s", n.Name, point, alice.LogTail())
			}
		case <-time.After(proctest.SettleTime):
			r.T.Fatalf("%s does not reach %q\n%s", n.Name, point, alice.LogTail())
		}
		n.AwaitDeath()
	}
}

// crashWithOldLog lets nodes die at point, and checks that they start again with their old logs.
func (r *restoring) crashWithOldLog(point string, nodes ...*proctest.Node) {
	r.T.Helper()
	before := storesOf(nodes...)
	r.crash(point, nodes...)
	for _, n := range nodes {
		if n == r.blank {
			n.Start()
			r.prepareBlank()
		} else {
			r.StartSurvivors(n)
		}
	}
	if after := storesOf(nodes...); !slices.Equal(after, before) {
		r.T.Fatalf("after a crash at %q, the stores are %v, want %v", point, after, before)
	}
}

// crashWithNewLog lets n die at point, and then once at each of inStart while it starts. It checks that n ends up with
// the new log, and has preserved any old one.
func (r *restoring) crashWithNewLog(n *proctest.Node, point string, inStart ...string) {
	r.T.Helper()
	before := storesOf(n)
	r.crash(point, n)
	for _, point := range inStart {
		n.DieAt(point)
		n.Start()
		n.AwaitDeath()
	}
	n.Start()
	n.AwaitUnsealed()
	socket := n.SocketClient()
	defer socket.Close()
	r.Eventually(n.Name+" has the new log", func(ctx context.Context) error {
		status, err := socket.ClusterStatus(ctx)
		if err == nil && status.Cluster.Incarnation <= r.incarnation {
			err = fmt.Errorf("it is in incarnation %d", status.Cluster.Incarnation)
		}
		return err
	})
	if after := storesOf(n); len(after) != len(before)+1 || !n.HasFile("raft/log.db") {
		r.T.Fatalf("after a crash at %q, the stores are %v, and were %v", point, after, before)
	}
}

// storesOf returns the directories of the current, unfinished and preserved logs of nodes.
func storesOf(nodes ...*proctest.Node) (dirs []string) {
	for _, n := range nodes {
		found, _ := filepath.Glob(n.File("raft*")) // the pattern is valid
		dirs = append(dirs, found...)
	}
	return dirs
}

// finish repeats the command, and checks that the restored cluster has every key and accepts a new one.
func (r *restoring) finish() {
	r.T.Helper()
	r.Restore(r.args...)
	r.AwaitReady()
	for _, n := range r.Nodes {
		if incarnation := r.status(n).Cluster.Incarnation; incarnation <= r.incarnation {
			r.T.Errorf("%s is still in incarnation %d", n.Name, incarnation)
		}
		for name, public := range r.acked {
			r.AwaitSignature(n, name, public)
		}
	}
	r.create(r.Nodes[0], fmt.Sprintf("after/%d", len(r.acked)), byte(100+len(r.acked)))
}
