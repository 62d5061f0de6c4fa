package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The operators of docs/getting-started/deploy.md set up a fetcher.
// TestBackupAndDKEKPages runs the rest of the page.
func TestOffsiteBackupsPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	d, guide := deploy(t), readPage(t, "tasks/backups.md")
	d.narrow = true
	alice, bob, offsite := d.at("alice"), d.at("bob"), d.at("offsite")
	fingerprint := regexp.MustCompile(`[0-9a-f]{64}`).FindString(offsite.run(guide.find("client new")))
	offsite.carry(alice, "offsite.pem.pub")
	alice.carry(offsite, "cluster.json")

	add := alice.start(guide.find("client add")).await(regexp.MustCompile(`waiting for approvals.*\n`))
	r := &repair{deployment: d}
	r.says(bob.run("nodectl approve ID"), fingerprint, "every backup")
	r.says(add.wait(), "added fetcher offsite")

	offsite.run(withoutFetcherUnit.Replace(guide.find("install -d")))
	startFetcher(offsite)
	alice.repeat("nodectl cluster status", `stored by offsite;[^;]*lose\s+nothing`)
}

// withoutFetcherUnit removes what needs the package's user and unit from the page's commands.
var withoutFetcherUnit = strings.NewReplacer("-o keycustodian-backup ", "", "systemctl enable --now keycustodian-backup.service", "")

// startFetcher runs the command line of the fetcher's unit, and waits until it has logged its first backup.
func startFetcher(at *place) *job {
	at.site.t.Helper()
	unit, err := os.ReadFile(docs + "/examples/keycustodian-backup.service")
	at.site.must(err)
	settings := regexp.MustCompile(`(?s)Environment=(.*?)\n.*ExecStart=/usr/local/bin/(.*?)\n`).FindSubmatch(unit)
	return at.start(fmt.Sprintf("%s %s", settings[1], settings[2])).await(regexp.MustCompile("backup stored.*\n"))
}

// A cluster is restored from the fetcher's directory alone, and the same fetcher continues with the new members.
func TestFetchContinuesAfterARestore(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	p, s, guide := proctest.StartCluster(t, 3), newSite(t), readPage(t, "tasks/backups.md")
	public, shareFiles := p.CreateKey("k"), exportDKEK(p, p.Nodes[0], p.Nodes[1])
	alice, offsite := s.at("alice"), s.at("offsite")
	alice.run(fmt.Sprintf("export NODECTL_KEY=%s NODECTL_CLUSTER=%s", p.Path("alice.pem"), p.Path("cluster.json")))
	offsite.run(guide.find("client new"))
	offsite.carry(alice, "offsite.pem.pub")
	alice.run(guide.find("client add"))

	// The role survives export and apply, whose review says what it can read.
	alice.run("nodectl export > cluster.yaml; nodectl apply --diff cluster.yaml; nodectl client remove offsite")
	if review := alice.run("nodectl apply cluster.yaml --revive offsite"); !strings.Contains(review, "every backup") {
		t.Errorf("the review is\n%s", review)
	}

	install := withoutFetcherUnit.Replace(guide.find("install -d"))
	alice.carry(offsite, p.Path("cluster.json"))
	offsite.run(install)
	service := startFetcher(offsite)
	const status = "nodectl cluster status"
	alice.repeat(status, `off-site .*stored by offsite`)

	for _, n := range p.Nodes {
		n.Destroy()
	}
	dir := offsite.path("data-backup/backups")
	alice.run("cp " + dir + "/*-cluster.json " + p.Path("cluster.json"))
	p.Nodes, p.Clients = nil, nil
	command := "nodectl cluster restore --at new-1 --at new-2 --from " + dir
	for _, name := range []string{"new-1", "new-2", "new-3"} {
		n := p.Add(name)
		n.AwaitUnsealed()
		p.Nodes = append(p.Nodes, n)
		command += " " + p.Prepare(n, p.Path("alice.person"))
	}
	restore := alice.start(command).await(regexp.MustCompile(`(?s)yes\n.*dkek enter`))
	typeIn(p, "enter", p.Nodes[:2], shareFiles)
	restore.wait()
	p.AwaitSignature(p.Nodes[0], "k", public)
	alice.carry(offsite, p.Path("cluster.json"))
	offsite.run(install)
	service.await(regexp.MustCompile("(?s)backup stored.*backup stored"))
	alice.repeat(status, `off-site .*stored by offsite`)
	service.interrupt().wait()
}

func TestFetchSurvivesAFullDisk(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if !proctest.InOwnMounts(t) {
		return
	}
	p, dir := proctest.StartCluster(t, 1), t.TempDir()
	proctest.MountDisk(t, dir)
	fetch := []string{"cluster", "backup", "fetch", "--once", "--dir", dir}
	if said := p.MustFail(1, fetch...); !strings.Contains(said, "operator's key") {
		t.Errorf("with an operator's key: %s", said)
	}
	p.Nodectl(nil, "client", "new", "--out", p.Path("offsite.pem"))
	p.Nodectl(nil, "client", "add", "--name", "offsite", "--public", p.Path("offsite.pem.pub"), "--role", "fetcher")
	fetch = append(fetch, "--key", p.Path("offsite.pem"))
	checkFiles := func(want int) {
		t.Helper()
		if files, _ := filepath.Glob(dir + "/*.backup*"); len(files) != want {
			t.Errorf("want %d backups, got %v", want, files)
		}
	}
	p.Nodectl(nil, fetch...)
	p.CreateKey("k")
	proctest.FillDisk(t, dir) // leaves enough space for a small backup
	if err := os.WriteFile(dir+"/filler", make([]byte, 1<<20), 0o600); err == nil {
		t.Fatal("the disk is not full")
	}
	if said := p.MustFail(1, fetch...); !strings.Contains(said, "no space left") {
		t.Errorf("on a full disk: %s", said)
	}
	checkFiles(1)
	proctest.MountDisk(t, dir)
	p.Nodectl(nil, fetch...)
	checkFiles(2)
}

func TestFetchGoesOnAfterARestore(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p, dir := proctest.StartCluster(t, 1), t.TempDir()
	p.Nodectl(nil, "client", "new", "--out", p.Path("offsite.pem"))
	p.Nodectl(nil, "client", "add", "--name", "offsite", "--public", p.Path("offsite.pem.pub"), "--role", "fetcher")
	fetch := func() []string {
		p.Nodectl(nil, "cluster", "backup", "fetch", "--once", "--keep", "1", "--dir", dir, "--key", p.Path("offsite.pem"))
		files, _ := filepath.Glob(dir + "/*.backup")
		return files
	}
	first := fetch()[0]
	p.Nodectl(nil, "operator", "policy", "--dual-control")
	p.CreateKey("given-up")
	fetch()
	restoreAll(p, first)
	if files := fetch(); len(files) != 3 {
		t.Errorf("want the daily backup, the last before the restore and the newest, got %v", files)
	}
}
