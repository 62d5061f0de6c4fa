//go:build faults

package faults

import (
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

func TestCrashInRemoval(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 1))
	c.create(c.Nodes[0], "key", 1)
	c.run(t, removalRows())
}

func removalRows() []crashRow { return []crashRow{{"45", crashInRemovalOfTheOtherVoter}} }

func crashInRemovalOfTheOtherVoter(_ *testing.T, c *crashes) {
	stays, leaves := c.Nodes[0], c.Add("second")
	c.Nodes = append(c.Nodes[:1], leaves)
	leaves.AwaitUnsealed()
	c.Join(leaves)
	c.AwaitVoters()
	leader := c.Leader()
	leader.DieAt("removal committed")
	c.Try(nil, "--timeout", "5s", "cluster", "remove", leaves.Name, "--yes")
	leader.AwaitDeath()
	stays.Kill()
	leaves.Destroy()
	c.Nodes = c.Nodes[:1]
	c.StartSurvivors(stays)
	c.Restore("--lost", leaves.Name)
}
