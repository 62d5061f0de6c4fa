package e2e

import (
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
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
	backups := t.TempDir()
	file, newer := filepath.Join(backups, "older.backup"), filepath.Join(backups, "newer.backup")
	p.Nodectl(nil, "cluster", "backup", "--out", file)
	publics["db/after"] = p.CreateKey("db/after")
	p.Nodectl(nil, "cluster", "backup", "--out", newer)
	p.AwaitAgreement()
	for _, n := range p.Nodes {
		n.Kill()
	}
	for _, n := range p.Nodes {
		n.LoseLog()
		if err := os.RemoveAll(n.File("backups")); err != nil {
			t.Fatal(err)
		}
		n.Start()
		n.AwaitHealth(func(h api.Health) bool { return strings.Contains(h.Missing, "nodectl cluster restore") })
	}
	for _, command := range []string{"diagnose", "status"} {
		_, out, _ := p.Try(nil, "cluster", command)
		if !strings.Contains(out, "nodectl cluster restore") || strings.Contains(out, "cluster reconnect") {
			t.Errorf("cluster %s:\n%s", command, out)
		}
	}
	wantRestoreRefusal(p, 1, "--from", "--yes")
	wantRestoreRefusal(p, 1, "--accept-loss", "--from", file, "--yes")
	damagedCopy(p, newer, "bad")
	wantRestoreRefusal(p, 1, "the file is damaged or is not a backup", "--from", file, "--from", p.Path("bad"), "--accept-loss", "--yes")

	// From a directory, the command takes the newest backup.
	args := []string{"--from", backups, "--accept-loss"}
	if review := p.Restore(args...); !strings.Contains(review, "newer.backup") || strings.Contains(review, "given up") {
		t.Errorf("the review:\n%s", review)
	}
	if messages := p.Restore(args...); !strings.Contains(messages, "already done") {
		t.Errorf("the repeated command:\n%s", messages)
	}
	p.AwaitReady()
	for name, public := range publics {
		p.AwaitSignature(p.Nodes[1], name, public)
	}
	p.ReplaceDevice(p.Nodes[2])
	for name, public := range publics {
		p.AwaitSignature(p.Nodes[2], name, public)
	}
	p.Nodectl(nil, "key", "create", "db/again", "--type", "ecdsa-p256")
	p.Nodectl(nil, "dkek", "drill")
	p.Eventually("a device could be replaced", func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if !status.Restore.Possible || status.Cluster.Incarnation < 2 {
			err = errors.Join(err, fmt.Errorf("%+v, incarnation %d", status.Restore, status.Cluster.Incarnation))
		}
		return err
	})
}

// Two of three machines are lost, and with them too many shares. Alice and Bob run the same command, which sends their
// escrow shares without a flag for that.
func TestTwoOperatorsRestoreWithTheirEscrowFiles(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	p := planCluster{proctest.StartNodes(t, 3)}
	bobDir := t.TempDir()
	p.Nodectl(nil, "person", "new", "bob", "--dir", bobDir, "--no-passphrase")
	people := []string{p.Path("alice.person"), filepath.Join(bobDir, "bob.person")}
	asBob := []string{"--key", filepath.Join(bobDir, "bob.pem"), "--cluster", filepath.Join(bobDir, "cluster.json")}
	prepare := func(nodes []*proctest.Node) (codes []string) {
		for _, n := range nodes {
			n.AwaitUnsealed()
			codes = append(codes, p.Prepare(n, people...))
		}
		return codes
	}
	setup := slices.Concat([]string{"cluster", "setup", "--yes"}, prepare(p.Nodes), people)
	alice := p.start(append(setup, "--dir", p.Dir)...)
	p.start(slices.Concat(setup, asBob, []string{"--dir", bobDir})...)(0, "is done")
	alice(0, "is done")
	public := p.CreateKey("db")
	p.AwaitAgreement()

	survivor := p.Nodes[0]
	for _, n := range p.Nodes[1:] {
		n.Destroy()
	}
	p.Nodes = []*proctest.Node{survivor, p.Add("node-4"), p.Add("node-5")}
	awaitLostLeader(p.Cluster, survivor)
	restore := slices.Clip(append([]string{"cluster", "restore", "--lost", "node-2,node-3", "--yes"}, prepare(p.Nodes[1:])...))
	p.start(append(restore, "--dir", t.TempDir())...)(1, "with --escrow")

	var review struct{ Steps []struct{ Kind string } }
	dryRun := p.Nodectl(nil, append(restore, "--dir", p.Dir, "--dry-run", "-o", "json")...)
	const wantSteps = "[{restore} {reshare} {provision} {provision} {backup}]"
	if err := json.Unmarshal([]byte(dryRun), &review); err != nil || fmt.Sprint(review.Steps) != wantSteps {
		t.Fatalf("%v\n%s", err, dryRun)
	}

	alice = p.start(append(restore, "--dir", p.Dir)...)
	var id string
	p.Eventually("alice has posted her plan", func(ctx context.Context) error {
		posted, err := p.Client(survivor).PlanList(ctx)
		for _, plan := range posted.Plans {
			if slices.ContainsFunc(plan.Reports, func(r api.PlanReport) bool { return r.RestoreSignature != nil }) {
				id = plan.ID
				return nil
			}
		}
		return errors.Join(err, errors.New("no plan has a signed restore"))
	})
	p.start(append(asBob, "approve", id[:16])...)(2, "run nodectl cluster restore with the same arguments as alice")
	p.start(slices.Concat(restore, asBob, []string{"--dir", bobDir, "-o", "json"})...)(0, `"state": "done"`)
	alice(0, "your escrow share will be sent to node")

	p.AwaitReady()
	for _, n := range p.Nodes {
		p.AwaitSignature(n, "db", public)
	}
	p.start(append(asBob, "cluster", "members")...)(0, "node-5")
}
