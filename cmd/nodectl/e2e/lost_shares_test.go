package e2e

import (
	"context"
	"crypto"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// loseShares deletes a node's shares, and restarts it.
func loseShares(n *proctest.Node) {
	n.T.Helper()
	n.Stop()
	if err := os.RemoveAll(filepath.Join(n.Dir, "data", "shares")); err != nil {
		n.T.Fatal(err)
	}
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
}

func dkekStatus(p *proctest.Cluster) (d api.DKEK) {
	p.T.Helper()
	if err := json.Unmarshal([]byte(p.Nodectl(nil, "dkek", "status", "-o", "json")), &d); err != nil {
		p.T.Fatal(err)
	}
	return d
}

// Two of three nodes lose their share files, and another one its device. Nothing can fill that
// device until the files of an export are typed in at two nodes. See docs/repair/repair-shares.md.
func TestNoShareIsLeft(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	public := p.CreateKey("k")
	a, b, c := p.Nodes[0], p.Nodes[1], p.Nodes[2]
	files := exportDKEK(p, a, b)
	before := dkekStatus(p)
	loseShares(a)
	loseShares(b)
	c.LoseDevice()
	p.Eventually("status knows the way", func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if err == nil && !strings.Contains(strings.Join(status.Warnings, "\n"), "nodectl cluster change --escrow") {
			err = fmt.Errorf("%q", status.Warnings)
		}
		return err
	})
	if said := p.MustFail(1, "cluster", "change", "--reshare", "--yes"); !strings.Contains(said, "nodectl cluster change --escrow") {
		t.Errorf("a reshare of one share: %s", said)
	}
	if said := p.MustFail(1, "device", "replace", "--node", c.Name, "--reason", "the card broke", "--wait"); !strings.Contains(said,
		"nodectl cluster change --escrow") {
		t.Errorf("a device to be filled by one share: %s", said)
	}

	p.Route(nil, "reshare", "--at", a.Name, "--at", c.Name, "--reason", "two shares are lost")
	if out, want := typeIn(p, "enter", []*proctest.Node{a, c}, files), "KCV  "+before.KCV+"\n"; out != want {
		t.Errorf("it says %q, want %q", out, want)
	}
	if now := dkekStatus(p); now.Epoch != before.Epoch+1 || now.Origin != before.Origin || !now.Proven {
		t.Errorf("the DKEK is %+v", now)
	}
	p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "device", "replace", "--node", c.Name, "--reason", "the card broke", "--wait")
	p.AwaitReady()
	p.AwaitSignature(c, "k", public)
}

// All machines are destroyed, but a backup and the files of an export are left. A new cluster
// then gets the keys, with the same names and public keys.
func TestAllMachinesBurn(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	publics := map[string]crypto.PublicKey{"k": p.CreateKey("k"), "db/old": p.CreateKey("db/old")}
	p.Nodectl(nil, "key", "create", "aes", "--type", "aes-256", "--label", "team=db")
	p.Nodectl(nil, "key", "rotate", "k")
	p.Nodectl(nil, "key", "disable", "k@1")
	kcv := dkekStatus(p).KCV
	files := exportDKEK(p, p.Nodes[0], p.Nodes[1])
	backup := p.Path("custodians.backup")
	p.Nodectl(nil, "cluster", "backup", "--out", backup)
	for _, n := range p.Nodes {
		n.Destroy()
	}
	if err := os.Rename(p.Path("cluster.json"), p.Path("burnt.json")); err != nil {
		t.Fatal(err)
	}
	p.Nodes, p.Clients = nil, nil
	for _, name := range []string{"new-1", "new-2", "new-3"} {
		p.Nodes = append(p.Nodes, p.Add(name))
	}
	for _, n := range p.Nodes {
		n.AwaitUnsealed()
	}
	p.Nodectl(nil, "--cluster", p.Path("burnt.json"), "cluster", "backup", "inspect", backup)
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	p.Route(nil, "import", "--at", "new-1", "--at", "new-2", "--kcv", kcv, "--reason", "all machines burnt")
	typeIn(p, "enter", p.Nodes[:2], files)
	p.AwaitReady()
	for range 2 { // a repeated import is no error
		p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "key", "import-backup", backup)
	}
	p.AwaitSignature(p.Nodes[2], "db/old", publics["db/old"])
	if records := p.Nodectl(nil, "audit", "-o", "wide"); strings.Contains(records, "key.disable") {
		t.Errorf("what was disabled could be used until a second step: %s", records)
	}
	if shown := p.Nodectl(nil, "key", "show", "k"); !strings.Contains(shown, "disabled, on") {
		t.Errorf("k@1 was disabled: %s", shown)
	}
	p.Nodectl(nil, "key", "enable", "k@1")
	p.AwaitSignature(p.Nodes[1], "k@1", publics["k"])
	if shown := p.Nodectl(nil, "key", "show", "aes"); !strings.Contains(shown, "team=db") {
		t.Errorf("the AES key: %s", shown)
	}
}
