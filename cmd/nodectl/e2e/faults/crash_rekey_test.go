//go:build faults

package faults

import (
	"context"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes die in the steps of one rekey. A new device then gets every key.
func TestCrashInARekey(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	c.Nodectl(nil, "cluster", "backup", "--out", c.Path("before-rekey-"+c.status().DKEK.KCV+".backup"))
	deal, err := c.Client().DKEKRekey(t.Context(), api.RekeyRequest{Step: api.RekeyDeal})
	if err != nil {
		t.Fatal(err)
	}
	c.Nodectl(nil, "approve", deal.ID, "--yes")
	c.run(t, rekeyRows())
}

func rekeyRows() []crashRow {
	return []crashRow{
		{"40", func(t *testing.T, c *crashes) { c.crashInRewrap(c.Nodes[0], "some blobs", "lost") }},
		{"41", func(t *testing.T, c *crashes) { c.crashInRewrap(c.Nodes[1], "gathered", "lost") }},
		{"42", func(t *testing.T, c *crashes) { c.crashInRewrap(c.Nodes[1], "proof committed", "success") }},
		{"43", crashInRefill},
		{"44", crashInRetire},
	}
}

// rekeyAt waits until every node is ready, and says that a step is due.
func (c *crashes) rekeyAt(step string) {
	c.T.Helper()
	c.AwaitReady()
	c.Eventually("the step "+step+" is due", func(context.Context) error {
		for _, n := range c.Nodes {
			if s := c.status(n); s.DKEK.Rekey == nil || s.DKEK.Rekey.Step != step || s.CanLose.Nodes == 0 {
				return fmt.Errorf("%s: %+v", n.Name, s.DKEK.Rekey)
			}
		}
		return nil
	})
}

// crashInRewrap has the first node as the writer, and the second as the checker.
func (c *crashes) crashInRewrap(victim *proctest.Node, point, outcome string) {
	c.T.Helper()
	c.rekeyAt(api.RekeyRewrap)
	victim.DieAt(point)
	var opened api.Ceremony
	request := api.RekeyRequest{Step: api.RekeyRewrap, RekeyHosts: api.RekeyHosts{Writer: c.Nodes[0].Name, Checker: c.Nodes[1].Name}}
	if _, err := c.Client(c.Nodes[2]).Do(c.T.Context(), api.DKEKRekey, request, &opened); err != nil {
		c.T.Fatal(err)
	}
	c.Nodectl(nil, "approve", opened.ID, "--yes", at(c.Nodes[2]))
	victim.AwaitDeath()
	victim.Restart()
	c.ends(opened.ID, outcome)
	if r := c.status().DKEK.Rekey; r.NotRewrapped != 0 || r.FormerBlobs != len(c.acked) {
		c.T.Errorf("the keys do not have both blobs: %+v", r)
	}
}

func crashInRefill(t *testing.T, c *crashes) {
	c.rekeyAt(api.RekeyRefill)
	victim := c.Nodes[2]
	id := c.provision(victim, "device ready")
	if status := deviceDKEK(victim); fmt.Sprintf("%X", status.KCV[:]) != c.status(c.Nodes[0]).DKEK.KCV {
		t.Errorf("the device: %+v", status)
	}
	victim.Restart()
	c.ends(id, "success")
}

func crashInRetire(t *testing.T, c *crashes) {
	c.AwaitReady()
	c.open("cluster", "change", "--rekey", "--dir", c.Path(""), "--yes")
	c.rekeyAt(api.RekeyRetire)
	victim := c.follower()
	victim.DieAt("proof written")
	c.open("cluster", "change", "--retire", "--dir", c.Path(""), "--yes", at(c.others(victim)...))
	victim.AwaitDeath()
	victim.Restart()
	c.inForce()
	c.ReplaceDevice(victim)
}
