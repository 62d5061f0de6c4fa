package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/apiform"
)

// A new cluster gets the keys, clients and rules of each release's backups, with that release's files of the DKEK.
func TestReleasedBackupsAreRestoredAsNewClusters(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		t.Parallel()
		if !proctest.InOwnNetwork(t) { // the sample's nodes have fixed addresses
			return
		}
		for archive, test := range map[string]func(lostCluster){
			"cluster": lostCluster.plain, "features": lostCluster.features, "planned": lostCluster.planned,
			"rekey-rewrap": lostCluster.governed, // the cluster of governed.tar.gz, in the middle of a rekey
		} {
			if _, err := os.Stat(filepath.Join(r.folder, archive+".tar.gz")); err == nil {
				t.Run(archive, func(t *testing.T) {
					test(lostCluster{t, release{t, r.folder}, release{t, r.unpack(archive + ".tar.gz")}, archive})
				})
			}
		}
	})
}

// lostCluster is an unpacked archive of a release, whose nodes are not used.
type lostCluster struct {
	t              *testing.T
	release, files release
	archive        string
}

func (l lostCluster) path(name string) string { return filepath.Join(l.files.folder, name) }

// dkekFiles are arguments of cluster restore, and of dkek enter.
type dkekFiles struct{ named, entered []string }

func escrowFiles(dir, folder string) (f dkekFiles) {
	f.entered = []string{"--with", "bob,carol"}
	for _, name := range []string{"bob", "carol"} {
		f.named = []string{"--escrow", filepath.Join(dir, folder, name+".escrow"), "--with", "bob,carol"}
		f.entered = append(f.entered, f.named[1], "--identity", filepath.Join(dir, name+".key"))
	}
	return f
}

func (l lostCluster) plain() {
	files := escrowFiles(l.files.folder, "escrow")
	if filepath.Base(l.release.folder) == "62f5b3d" { // share files take seconds, and features uses this release's escrow
		files.named = []string{"--at", "node-1=2"}
		files.entered = []string{l.path("share-1.pbe"), l.path("share-2.pbe"), "--password-source", "file:" + l.path("pw")}
	}
	p, keys := l.restoreAsNewCluster("custodians.backup", files), newExistingKeys(l.release, l.files.folder)
	keys.worksIn(l.t, p)
	keys.clientMay(l.t, p)
}

func (l lostCluster) features() {
	p := l.restoreAsNewCluster("features.backup", escrowFiles(l.release.unpack("cluster.tar.gz"), "escrow"))
	(&oldFeatures{release: l.files, p: p}).ruled(l.t)
}

func (l lostCluster) governed() {
	p := l.restoreAsNewCluster(l.archive+".backup", escrowFiles(l.files.folder, "escrow"))
	newExistingKeys(l.files, l.files.folder).worksIn(l.t, p)
	p.Nodectl(nil, "--key", l.path("app.pem"), "key", "sign", "released/named", "--in", l.path("message"))
}

// planned has tokens and logins, but no backup. This build makes one from the release's data folders.
func (l lostCluster) planned() {
	old := l.release.start(l.path("D"))
	for _, n := range old.Nodes {
		n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
	}
	old.Nodectl(nil, "cluster", "backup", "--out", l.path("planned.backup"))
	for _, n := range old.Nodes {
		n.Kill()
	}
	p, certificate := l.restoreAsNewCluster("planned.backup", escrowFiles(l.files.folder, "stolen")), newServerCertificate(l.t)
	line := sample{release: l.files}.line
	web := certificate.client(l.t, openTransitPorts(p, certificate)[p.Nodes[0]], line("web.token"))
	must(l.t, web.call(l.t.Context(), http.MethodPost, "transit/decrypt/data", map[string]string{"ciphertext": line("ciphertext")}, nil))
}

// restoreAsNewCluster returns a new cluster of one node. Its operators have their former keys and cluster file.
func (l lostCluster) restoreAsNewCluster(backup string, files dkekFiles) *proctest.Cluster {
	t, p := l.t, proctest.StartNodes(l.t, 1)
	former, err := client.ReadClusterFile(l.path("D/cluster.json"))
	must(t, err)
	os.Link(l.path("D/operator.pem"), l.path("developer.pem")) // where nodectl dev has made the cluster
	var people []string
	var commands [][]string
	for _, o := range former.Operators.Operators {
		key, clusterFile := l.path(o.Name+".pem"), p.Path("bob.json")
		if o.Name != "bob" {
			clusterFile = p.Path("cluster.json")
			must(t, os.WriteFile(p.Path("alice.pem"), l.files.file(o.Name+".pem"), 0o600))
		}
		p.Nodectl(nil, "person", "new", o.Name, "--dir", l.files.folder, "--no-passphrase") // keeps the keys that exist
		people = append(people, l.path(o.Name+".person"))
		commands = append(commands, []string{
			"cluster", "restore", "--key", key, "--identity", l.path(o.Name + ".key"), "--new-cluster", clusterFile,
		})
	}
	p.LoadKey()
	common := []string{
		p.Prepare(p.Nodes[0], people...), "--cluster", l.path("D/cluster.json"), "--from", l.path(backup),
		"--threshold", "1", "--send-share=false", "--yes",
	}
	for i := range commands {
		commands[i] = slices.Concat(commands[i], common, []string{"--dir", t.TempDir()}, people, files.named)
	}
	t.Log(p.SetUpWithFiles(p.Nodes[0], files.entered, commands...))
	p.Nodectl(nil, "cluster", "backup", "--out", l.path("restored.backup"))
	if was, is := l.access(backup), l.access("restored.backup"); was != is {
		t.Errorf("the cluster had\n%s\nand has\n%s", was, is)
	}
	return p
}

// access describes the clients and rules in a backup, and whether it has dual control.
func (l lostCluster) access(backup string) string {
	b, err := fsm.VerifyBackup(bytes.NewReader(l.files.file(backup)))
	must(l.t, err)
	cluster, _ := b.State.Cluster()
	lines := []string{fmt.Sprint("dual control: ", cluster.Policy.DualControl)}
	for record := range b.State.Clients() {
		c := apiform.Client(record)
		c.AddedAt, c.Added, c.Granted = time.Time{}, nil, nil
		line, err := json.Marshal(c)
		if must(l.t, err); !record.Expired(time.Now().UnixMilli()) {
			lines = append(lines, string(line))
		}
	}
	for record := range b.State.NewestRules() {
		if record.RequiresApproval() {
			lines = append(lines, fmt.Sprint(record.Name, record.Rule, record.Rule.Named()))
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}
