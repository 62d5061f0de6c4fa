package e2e

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// moveTo gives a stopped node a new address, and starts it there.
func moveTo(n *proctest.Node, addr string) {
	n.T.Helper()
	n.Addr = addr
	if err := n.Configure(); err != nil {
		n.T.Fatal(err)
	}
	n.Start()
	n.AwaitUnsealed()
}

// All nodes come back at other addresses, or the last one after the others have moved. The
// diagnosis and the status then show the command that connects them again, and it works.
func TestNodesThatMovedAreBroughtTogether(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	a, b, c := p.Nodes[0], p.Nodes[1], p.Nodes[2]
	together := func(name string) {
		t.Helper()
		p.Addresses = "" // the addresses of the cluster file, once that is refreshed
		p.AwaitReady()
		p.Addresses = strings.Join([]string{a.Addr, b.Addr, c.Addr}, ",")
		p.Nodectl(nil, "cluster", "refresh")
		p.Addresses = ""
		p.Nodectl(nil, "key", "create", name, "--type", "ecdsa-p256")
		awaitCause(p, devicecmd.VerdictOK, "", "cluster", []string{"3 of 3 members respond"})
	}

	for _, n := range p.Nodes {
		n.Stop()
	}
	for _, n := range p.Nodes {
		moveTo(n, proctest.FreeAddress(t))
	}
	const command = "nodectl --addr unix:"
	awaitCause(p, devicecmd.VerdictBroken, a.Name, "address", []string{"addresses have changed", command, "cluster reconnect HOST:PORT"}, a)
	if said := p.Nodectl(a, "cluster", "status"); !strings.Contains(said, "cluster reconnect HOST:PORT") {
		t.Errorf("the status of a node without a quorum does not say what to do:\n%s", said)
	}
	p.Addresses = strings.Join([]string{a.Addr, b.Addr, c.Addr}, ",") // alice knows the new addresses
	awaitCause(p, devicecmd.VerdictBroken, "", "address",
		[]string{"reach each other at old addresses", "on " + a.Name, "cluster reconnect " + b.Addr + " " + c.Addr})
	if code, out, said := p.Try(a, "cluster", "reconnect", proctest.FreeAddress(t), a.Addr); code != api.ExitFailed ||
		!strings.Contains(said, "no cluster member responded") {
		t.Errorf("exit %d where nobody else answers\n%s%s", code, out, said)
	}
	p.Nodectl(a, "cluster", "reconnect", b.Addr, c.Addr)
	together("after-all-moved")

	c.Stop()
	for _, n := range []*proctest.Node{a, b} {
		n.Stop()
		moveTo(n, proctest.FreeAddress(t))
		for _, other := range []*proctest.Node{a, b} {
			other.AwaitHealth(func(h api.Health) bool { return h.Quorum })
		}
	}
	moveTo(c, proctest.FreeAddress(t))
	awaitCause(p, devicecmd.VerdictBroken, c.Name, "address", []string{"cluster reconnect HOST:PORT"}, c)
	if out := p.Nodectl(c, "cluster", "reconnect", a.Addr); !strings.Contains(out, a.Addr) {
		t.Errorf("it does not say who answers: %s", out)
	}
	together("after-one-came-late")

	// An address in the configuration has the same effect.
	for _, n := range p.Nodes {
		n.Stop()
	}
	meeting := proctest.FreeAddress(t)
	for _, n := range slices.Backward(p.Nodes) {
		n.Env = append(n.Env, "KEYCUSTODIAN_PEERS="+meeting)
		if n == a {
			moveTo(n, meeting)
		} else {
			moveTo(n, proctest.FreeAddress(t))
		}
	}
	together("by-configuration")
}
