//go:build faults

package faults

import (
	"crypto"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// crashRow is the test of a row of [crashPoints]. A node kills itself at the
// point and is restarted. The test then checks from outside what the last column says. The name
// is the row's number, and a word if the row has several cases.
type crashRow struct {
	name string
	test func(t *testing.T, c *crashes)
}

// crashes is a cluster that runs through the rows one after the other.
type crashes struct {
	*proctest.Cluster
	acked  map[string]crypto.PublicKey // keys by name
	spares []*proctest.Node            // blank nodes that run, for rows that replace a member
}

// A new row of the table also needs a test with processes.
func TestCrashRowsAreTheTable(t *testing.T) {
	var want, got []string
	for _, point := range crashPoints {
		want = append(want, point.number)
	}
	for _, row := range slices.Concat(beginningRows(), ceremonyRows(), keyRows(), smallDeviceRows(), secretRows(), restoreRows(), rekeyRows(), removalRows()) {
		number, _, _ := strings.Cut(row.name, " ")
		got = append(got, number)
	}
	slices.Sort(want)
	slices.Sort(got)
	if got = slices.Compact(got); !slices.Equal(got, want) {
		t.Errorf("the table has rows %v, and the tests have %v", want, got)
	}
}

// run takes the cluster through the rows. Afterwards it checks that nothing acknowledged is
// missing, that all nodes agree, and that the devices hold only keys of the cluster.
func (c *crashes) run(t *testing.T, rows []crashRow) {
	for _, row := range rows {
		passed := t.Run(row.name, func(t *testing.T) {
			c.toldTo(t)
			defer c.logs(t)
			row.test(t, c)
		})
		c.toldTo(t)
		if !passed {
			t.Fatal("the rows after it begin where it ended")
		}
	}
	defer c.logs(t)
	c.AwaitReady()
	keys := c.AwaitAgreement()
	for name, public := range c.acked {
		for _, n := range c.Nodes {
			c.AwaitSignature(n, name, public)
		}
		if _, ok := keys[name+"@1"]; !ok {
			t.Errorf("LOST: %s", name)
		}
	}
	c.CheckDevices(keys)
}

// toldTo makes t the test to which failures are reported.
func (c *crashes) toldTo(t *testing.T) {
	c.T = t
	for _, n := range c.Nodes {
		n.T = t
	}
}

// logs shows the nodes' logs if the test has failed.
func (c *crashes) logs(t *testing.T) {
	if t.Failed() {
		for _, n := range c.Nodes {
			t.Log(n.LogTail())
		}
	}
}

func newCrashes(p *proctest.Cluster) *crashes {
	return &crashes{Cluster: p, acked: map[string]crypto.PublicKey{}}
}
