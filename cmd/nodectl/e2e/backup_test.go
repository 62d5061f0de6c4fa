package e2e

import (
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// backupShown has the fields of cluster backup inspect -o json that tests read.
type backupShown struct {
	Cluster, Hash, Restore string
	Members, Holders       []any
	Keys, Threshold        int
	Versions               map[string]int
	Verified               bool
}

// A backup is a file that only its owner can read, and it verifies. A damaged or foreign file
// is refused, and so is one that exists already. Nothing is left behind.
func TestBackupIsWrittenAndVerified(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if !proctest.InOwnMounts(t) {
		return
	}
	p := proctest.StartCluster(t, 3)
	p.Nodectl(nil, "key", "create", "db/one", "--type", "ecdsa-p256")
	file := p.Path("one.backup")
	p.Nodectl(nil, "cluster", "backup", "--out", file)
	info, err := os.Stat(file)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Fatalf("%v, %v", info, err)
	}
	p.Nodectl(p.Nodes[1], "cluster", "backup", "--out", p.Path("socket.backup"))
	var shown backupShown
	if err := json.Unmarshal([]byte(p.Nodectl(nil, "cluster", "backup", "inspect", file, "-o", "json")), &shown); err != nil {
		t.Fatal(err)
	}
	if !shown.Verified || shown.Keys != 1 || shown.Versions[fsm.Enabled.String()] != 1 ||
		len(shown.Members) != 3 || len(shown.Holders) != 3 || shown.Threshold != 2 ||
		!strings.Contains(shown.Restore, "2 of these holders") || !strings.Contains(shown.Restore, "1 of 1 operators") {
		t.Errorf("%+v", shown)
	}
	if text := p.Nodectl(nil, "cluster", "backup", "inspect", file); !strings.Contains(text, "versions enabled") {
		t.Errorf("inspect says\n%s", text)
	}
	if said := p.MustFail(1, "cluster", "backup", "--out", file); !strings.Contains(said, "already exists") {
		t.Errorf("over another backup: %s", said)
	}
	newest := func() api.Backup {
		var st api.Status
		if err := json.Unmarshal([]byte(p.Nodectl(nil, "cluster", "status", "-o", "json")), &st); err != nil || st.Backup == nil {
			t.Fatalf("the status has no backup: %v", err)
		}
		return *st.Backup
	}
	stored := newest()
	disk, page := t.TempDir(), make([]byte, os.Getpagesize())
	proctest.MountDisk(t, disk)
	if err := errors.Join(os.WriteFile(disk+"/page", page, 0o600), proctest.SetDisk(disk, uint64(len(page)), true)); err != nil {
		t.Fatal(err)
	}
	if said := p.MustFail(1, "cluster", "backup", "--out", disk+"/full"); !strings.Contains(said, "full cannot be written: no space left") ||
		!strings.Contains(said, "free some disk space on this machine") {
		t.Errorf("on a full disk: %s", said)
	}
	if now := newest(); !now.At.Equal(stored.At) || now.Unconfirmed {
		t.Errorf("after a failed backup the newest one is %+v, and was %+v", now, stored)
	}
	damagedCopy(p, file, "bad")
	if said := p.MustFail(1, "cluster", "backup", "inspect", p.Path("bad")); !strings.Contains(said, "the file is damaged or is not a backup") ||
		!strings.Contains(said, "hint: ") {
		t.Errorf("of a damaged one: %s", said)
	}
	known, err := os.ReadFile(p.Path("cluster.json"))
	foreign := strings.ReplaceAll(string(known), shown.Cluster, strings.Repeat("ab", 16))
	if err := errors.Join(err, os.WriteFile(p.Path("foreign.json"), []byte(foreign), 0o600)); err != nil {
		t.Fatal(err)
	}
	if said := p.MustFail(1, "--cluster", p.Path("foreign.json"), "cluster", "backup", "inspect",
		file); !strings.Contains(said, "backup belongs to cluster "+shown.Cluster) {
		t.Errorf("of a foreign one: %s", said)
	}
	inspectsOlderBackup(p, file, shown)
	for _, n := range p.Nodes[1:] {
		n.Kill()
	}
	p.MustFail(3, "cluster", "backup", "--out", p.Path("none"))
	entries, err := os.ReadDir(p.Dir)
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), ".new") || e.Name() == "none" {
			t.Errorf("%s is left behind", e.Name())
		}
	}
	if err != nil {
		t.Fatal(err)
	}
}

// inspectsOlderBackup changes the operators, and inspects a backup from before that.
func inspectsOlderBackup(p *proctest.Cluster, file string, before backupShown) {
	p.T.Helper()
	// pinning returns a copy of the cluster file with a change.
	pinning := func(change func(*client.ClusterFile)) string {
		content, err := os.ReadFile(p.Path("cluster.json"))
		if err != nil {
			p.T.Fatal(err)
		}
		known, err := client.ParseClusterFile(content)
		if err != nil {
			p.T.Fatal(err)
		}
		change(known)
		content, err = json.Marshal(known)
		if err := errors.Join(err, os.WriteFile(p.Path("changed.json"), content, 0o600)); err != nil {
			p.T.Fatal(err)
		}
		return p.Path("changed.json")
	}
	otherKeys := func(known *client.ClusterFile) {
		for i := range known.Cluster.Members {
			known.Cluster.Members[i].Fingerprint = strings.Repeat("cd", 32)
		}
	}
	inspect := func(known string, code int, verified, unchecked string) {
		p.T.Helper()
		got, out, said := p.Try(nil, "--cluster", known, "cluster", "backup", "inspect", file)
		if text := strings.Join(strings.Fields(out), " "); got != code || !strings.Contains(text, "hash "+before.Hash+" verified "+verified) ||
			!strings.Contains(text, unchecked) {
			p.T.Errorf("exit %d, want %d and verified %s\n%s%s", got, code, verified, out, said)
		}
		_, out, _ = p.Try(nil, "--cluster", known, "cluster", "backup", "inspect", file, "-o", "json")
		var shown backupShown
		if err := json.Unmarshal([]byte(out), &shown); err != nil || shown.Verified != (verified == "yes") {
			p.T.Errorf("verified %s: %s, %v", verified, out, err)
		}
	}
	inspect(p.Path("cluster.json"), 0, "yes", "")
	inspect(pinning(otherKeys), 0, "partly", "not checked whether one of your members signed the backup")
	otherOperators := pinning(func(known *client.ClusterFile) {
		id, _ := trust.ParseClusterID(known.Cluster.ID)
		known.Operators.Operators[0].Name = "mallory"
		*known.Operators = trust.OperatorSetToWire(trust.NewOperatorSet(id, known.Operators.Number, 1, known.Operators.Operators))
	})
	if said := p.MustFail(1, "--cluster", otherOperators, "cluster", "backup", "inspect", file); !strings.Contains(said,
		"does not match the operators in the cluster file") {
		p.T.Errorf("with other operators: %s", said)
	}
	p.Nodectl(nil, "person", "new", "later", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("later.person"), "--wait")
	p.Nodectl(nil, "cluster", "refresh")
	inspect(p.Path("cluster.json"), 0, "partly", "not checked whether the backup's operators were yours")
	inspect(pinning(otherKeys), 1, "no", "not checked whether one of your members signed the backup")
}

// damagedCopy copies a file with one bit flipped.
func damagedCopy(p *proctest.Cluster, file, to string) {
	p.T.Helper()
	content, err := os.ReadFile(file)
	if err != nil {
		p.T.Fatal(err)
	}
	content[len(content)/2] ^= 1
	if err := os.WriteFile(p.Path(to), content, 0o600); err != nil {
		p.T.Fatal(err)
	}
}
