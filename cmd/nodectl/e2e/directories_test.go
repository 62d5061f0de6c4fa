package e2e

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
)

// One directory collects all backups and escrow files of a cluster, a new cluster that replaces it, and a rekey.
func TestCommandsPickFilesFromADirectory(t *testing.T) {
	testtier.Slowest(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	p := proctest.StartNodes(t, 0)
	t.Chdir(p.Dir)
	expect := func(output string, texts ...string) {
		t.Helper()
		for _, text := range texts {
			if !strings.Contains(strings.Join(strings.Fields(output), " "), text) {
				t.Errorf("%q is missing from:\n%s", text, output)
			}
		}
	}
	run := func(line string) string {
		t.Helper()
		code, stdout, stderr := p.Try(nil, strings.Fields(line)...)
		if code != 0 {
			t.Fatalf("%s: exit code %d\n%s", line, code, stderr)
		}
		return stderr + stdout
	}
	move := func(from, to string) {
		if err := errors.Join(os.MkdirAll(filepath.Dir(to), 0o700), os.Rename(from, to)); err != nil {
			t.Fatal(err)
		}
	}
	run("person new alice --no-passphrase")
	run("person new bob --no-passphrase")
	const setup = "cluster setup alice.person bob.person --no-dual-control --yes"
	run(setup + prepareNodes(p, "old"))
	proctest.ShortenEscrowNames(t, ".")
	run("key create orders --type aes-256")
	run("cluster backup --out last.backup")
	p.Nodes[0].Stop()

	move("bob.escrow", "bob's file")
	restore := "cluster restore alice.person bob.person --new-cluster new.json --from last.backup --escrow . --at a=2 " +
		"--send-share=false --yes" + prepareNodes(p, "a", "b")
	enter := strings.Fields(". --identity alice.key . --identity bob.key --with alice,bob")
	expect(p.SetUpWithFiles(p.Nodes[1], enter, strings.Fields(restore)), "using the escrow file alice.escrow")
	expect(run(restore), "already done")
	// This is how a rebuild of an earlier release has left the cluster files.
	former := clusterfile.FormerPath("cluster.json", p.ClientConfig().Cluster)
	move("cluster.json", former)
	move("cluster.json.plans", former+".plans")
	move("new.json", "cluster.json")
	move("new.json.plans", "cluster.json.plans")
	expect(run("key import-backup ."), "using the backup last.backup", "1 was already present")
	const check, rehearse = "dkek check --identity alice.key ", "cluster backup inspect --identity alice.key "
	expect(run(check+"alice.escrow"), "newer set of escrow files for the same DKEK")

	expect(p.MustFail(1, "--cluster", former, "cluster", "backup", "inspect", "."), "several clusters", "last.backup")
	expect(p.MustFail(1, "--cluster", "none", "cluster", "backup", "inspect", "."), "several clusters", "last.backup")
	expect(run(rehearse+"last.backup --escrow . --cluster "+former), "using the escrow file alice.escrow",
		"is a backup of a new cluster", "its cluster was rebuilt as")

	run("cluster backup --out new.backup")
	run("cluster change --rekey alice.person bob.person --yes")
	var d api.DKEK
	if err := json.Unmarshal([]byte(p.Nodectl(nil, "dkek", "status", "-o", "json")), &d); err != nil {
		t.Fatal(err)
	}
	named, _ := filepath.Glob("alice-" + d.KCV + "-*.escrow")
	if len(named) != 1 {
		t.Fatalf("want one file with the KCV %s in its name, got %v", d.KCV, named)
	}
	current, newerDKEK := named[0], " is for the newer DKEK "+d.KCV
	expect(run(check+"alice.escrow --cluster none"), current+newerDKEK)
	expect(run(rehearse+"new.backup --escrow alice.escrow"), "new.backup is outdated", current+newerDKEK)
	for _, output := range []string{run(check + "."), run(rehearse + ". --escrow .")} {
		if expect(output, "using the escrow file "+current); strings.Contains(output, "outdated") {
			t.Errorf("a current file is called outdated:\n%s", output)
		}
	}
	_, _, stderr := p.Try(nil, "cluster", "change", "--escrow", ".", "--dry-run")
	expect(stderr, "using the escrow file "+current)
	refusal := p.MustFail(1, "cluster", "change", "--retire", "--yes", "--dir", t.TempDir())
	expect(refusal, "your new escrow file could not be verified")
	run("cluster change --retire --dry-run --identity alice.key")
	destroy, keep, _ := strings.Cut(run("cluster change --retire --yes"), "keep the files of the current DKEK")
	expect(destroy, `"KCV `+d.Rekey.FormerKCV, "alice.escrow (sharing", `'bob'\''s file'`)
	if expect(keep, `"KCV `+d.KCV, current); strings.Contains(destroy, current) {
		t.Errorf("the current file is to be destroyed:\n%s", destroy)
	}
	run("cluster backup --out after.backup")

	move("alice.escrow", "safe/alice.escrow")
	expect(run(check+"safe"), "its cluster was rebuilt")
	move("after.backup", "safe/after.backup")
	expect(run(check+"safe --cluster none"), "after.backup"+newerDKEK)
}

// prepareNodes starts new nodes that alice may set up. It returns their codes, each after a space.
func prepareNodes(p *proctest.Cluster, names ...string) (codes string) {
	for _, name := range names {
		n := p.Add(name)
		n.AwaitUnsealed()
		p.Nodes = append(p.Nodes, n)
		codes += " " + p.Prepare(n, "alice.person")
	}
	return codes
}
