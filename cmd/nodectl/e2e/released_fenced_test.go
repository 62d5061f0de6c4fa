package e2e

import (
	"bytes"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// In a cluster that a release has recovered, the lost nodes stay fenced, auditing stays required, and a removed token
// stays removed. The cluster's off-site backup and paper escrow can still be read.
func TestReleasedRecoveredClusterRetainsItsProtections(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("fenced.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack("fenced.tar.gz")
		path := func(name string) string { return filepath.Join(dir, name) }
		old := r.start(path("D"))
		survivor, lost := old.Nodes[0], old.Nodes[1:]
		survivor.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
		for _, n := range lost {
			n.AwaitHealth(func(h api.Health) bool { return h.Cause == api.CauseFenced })
			n.Stop()
		}
		old.Addresses = survivor.Addr

		var status api.Status
		if err := json.Unmarshal([]byte(old.Nodectl(nil, "cluster", "status", "-o", "json")), &status); err != nil {
			t.Fatal(err)
		}
		if status.Offsite == nil || status.Offsite.StoredBy != "offsite" {
			t.Errorf("the off-site backup is %+v, want one stored by the client offsite", status.Offsite)
		}
		if export := old.Nodectl(nil, "export"); !strings.Contains(export, "require-audit: true") {
			t.Errorf("auditing is no longer required:\n%s", export)
		}
		_, diff, stderr := old.Try(nil, "apply", path("applied.yaml"), "--diff")
		if !strings.Contains(diff, "REVIVES A REMOVED TOKEN") {
			t.Errorf("apply does not warn of the removed token:\n%s%s", diff, stderr)
		}
		old.Nodectl(nil, "cluster", "backup", "inspect", path("offsite/backups"))
		old.Nodectl(nil, "dkek", "check", path("alice.txt"), "--identity", path("alice.key"))
	})
}

func TestReleasedUnsignedBackupIsRead(t *testing.T) {
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("files/unsigned.backup") {
			return
		}
		var want struct{ Public []byte }
		r.json("files/section.json", &want)
		var got []byte
		_, err := fsm.ScanBackupOrUnsigned(bytes.NewReader(r.file("files/unsigned.backup")),
			func(*fsm.Key) {}, func(v *fsm.Version) { got = v.Material.Public })
		if err != nil || !bytes.Equal(got, want.Public) {
			t.Errorf("got public key %x and error %v, want %x", got, err, want.Public)
		}
	})
}
