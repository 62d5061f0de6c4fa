package e2e

import (
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// All nodes lose their logs. The test restores a backup, checks what is refused on the way, and
// fills a blank device.
func TestRestoreByCommandLine(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	publics := map[string]crypto.PublicKey{}
	for i := range 3 {
		name := fmt.Sprintf("db/%d", i)
		publics[name] = p.CreateKey(name)
	}
	file, plan, signature := p.Path("custodians.backup"), p.Path("plan.json"), p.Path("alice.sig")
	p.Nodectl(nil, "cluster", "backup", "--out", file)
	var shown backupShown
	if err := json.Unmarshal([]byte(p.Nodectl(nil, "cluster", "backup", "inspect", file, "-o", "json")), &shown); err != nil {
		t.Fatal(err)
	}
	p.Nodectl(nil, "key", "create", "db/after", "--type", "ecdsa-p256")
	p.Nodectl(nil, "cluster", "backup", "--out", p.Path("newer.backup"))
	at := func(n *proctest.Node, more ...string) []string {
		return append([]string{"cluster", "restore", file, "--config", n.Config(), "--plan", plan}, more...)
	}
	first := p.Nodes[0]
	if said := p.MustFail(1, at(first)...); !strings.Contains(said, "stop the node first") {
		t.Errorf("while it runs: %s", said)
	}
	first.Stop()
	if said := p.MustFail(1, at(first, "--accept-loss")...); !strings.Contains(said, "the cluster needs no restore") {
		t.Errorf("while the others run: %s", said)
	}
	for _, n := range p.Nodes {
		n.Kill()
		n.LoseLog()
	}
	refusesToStart(p, first)
	if said := p.MustFail(1, at(first)...); !strings.Contains(said, "--accept-loss") {
		t.Errorf("of a stale one: %s", said)
	}
	damagedCopy(p, file, "bad")
	if said := p.MustFail(1, "cluster", "restore", p.Path("bad"), "--config", first.Config(), "--plan", plan,
		"--accept-loss"); !strings.Contains(said, "the file is damaged or is not a backup") {
		t.Errorf("of a damaged one: %s", said)
	}
	plan = p.PlanRestore(file, signature)
	if said := p.MustFail(2, "approve", plan, "--out", p.Path("other.sig")); !strings.Contains(said, "hash "+shown.Hash) ||
		!strings.Contains(said, "no member will be removed") || strings.Contains(said, "for ever") || strings.Contains(said, "permanently") {
		t.Errorf("what is signed: %s", said)
	}
	if err := os.Remove(p.Path("bad")); err != nil {
		t.Fatal(err)
	}
	// From a directory, the command takes the plan's backup and not the newest.
	p.Nodectl(nil, "cluster", "restore", p.Dir, "--config", first.Config(), "--plan", plan, "--signature", signature, "--yes")
	for _, n := range p.Nodes {
		p.Nodectl(nil, at(n, "--signature", signature, "--yes")...)
		p.Nodectl(nil, at(n, "--signature", signature, "--yes")...) // a repeated command is no error
	}
	for _, n := range p.Nodes {
		n.Start()
	}
	p.AwaitReady()
	p.Nodectl(nil, "cluster", "refresh")
	for name, public := range publics {
		p.AwaitSignature(p.Nodes[1], name, public)
	}
	p.MustFail(1, "key", "show", "db/after")
	p.ReplaceDevice(p.Nodes[2])
	for name, public := range publics {
		p.AwaitSignature(p.Nodes[2], name, public)
	}
	p.Nodectl(nil, "key", "create", "db/again", "--type", "ecdsa-p256")
	p.Nodectl(nil, "dkek", "drill")
	p.Eventually("a device could be replaced", func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if !status.Restore.Possible || status.Cluster.Incarnation != 2 {
			err = errors.Join(err, fmt.Errorf("%+v, incarnation %d", status.Restore, status.Cluster.Incarnation))
		}
		return err
	})
}

// refusesToStart checks that a node ends by itself, and says what to do.
func refusesToStart(p *proctest.Cluster, n *proctest.Node) {
	p.T.Helper()
	n.Start()
	<-n.Exited
	if said := n.LogTail(); n.State.Success() || !strings.Contains(said, "nodectl cluster restore") {
		p.T.Errorf("%v\n%s", n.State, said)
	}
	n.Cmd = nil
}
