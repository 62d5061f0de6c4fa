package e2e

import (
	"bytes"
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// One person restores a release's cluster onto a new machine, with the backup, the cluster file and the escrow file that
// the release wrote.
func TestReleasedBackupIsRestoredOntoANewMachine(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("solo.tar.gz") || !proctest.InOwnNetwork(t) { // the command queries the lost node
			return
		}
		l := lostCluster{t, r, release{t, r.unpack("solo.tar.gz")}, "solo"}
		p := proctest.StartNodes(t, 1)
		must(t, os.WriteFile(p.Path("alice.pem"), l.files.file("alice.pem"), 0o600))
		must(t, os.WriteFile(p.Path("cluster.json"), l.files.file("D/cluster.json"), 0o600))
		p.LoadKey()
		p.Restore(p.Prepare(p.Nodes[0], l.path("alice.person")), "--lost", "node-1", "--from", l.path("solo.backup"),
			"--escrow", l.path("setup/alice.escrow"), "--identity", l.path("alice.key"))

		old, err := fsm.ReadBackup(bytes.NewReader(l.files.file("solo.backup")))
		must(t, err)
		if id := p.ClientConfig().Cluster; id != old.Cluster.String() {
			t.Errorf("the cluster is %s, and was %s", id, old.Cluster)
		}
		p.AwaitAgreement() // the device has proven every version
		key, err := p.Client().KeyShow(t.Context(), api.KeyQuery{Key: "imported"})
		if err != nil || len(key.Versions) != 2 || key.Rule == nil {
			t.Errorf("got %+v and error %v, want two versions and a rule", key, err)
		}
		p.Nodectl(nil, "cluster", "backup", "--out", l.path("restored.backup"))
		if was, is := l.access("solo.backup"), l.access("restored.backup"); was != is {
			t.Errorf("the cluster had\n%s\nand has\n%s", was, is)
		}
	})
}
