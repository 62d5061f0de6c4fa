package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/releasetest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/fsm"
)

// upgradeClients is how many clients use keys all the time, with upgradePause between their requests.
const upgradeClients, upgradePause = 2, 10 * time.Millisecond

// A cluster of the previous release is upgraded node by node while clients create and use keys, and one node goes back
// in between. At each stage, the nodectl of both releases works. The new command version is then enabled, and a backup
// by the old nodectl is restored. No key is lost.
func TestReleasedClusterIsUpgraded(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "git", "tar")
	t.Parallel()
	const thisBuild = ""
	oldProgram, newProgram := releasetest.Previous().Nodectl(t), realBinary(t)
	p := proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Program = oldProgram })
	oldCtl, newCtl := operatorProgram{t, p, oldProgram}, operatorProgram{t, p, newProgram}
	l := proctest.NewLedger(t)
	l.Pause = upgradePause
	stop := p.Load(proctest.Seed(t), l, upgradeClients, nil)
	l.AwaitProgress(p)

	install := func(n *proctest.Node, program string) {
		t.Logf("restarting %s with the program %q", n.Name, program)
		n.Stop()
		n.Program = program
		n.Start()
		p.AwaitReady()
		l.AwaitProgress(p)
		oldCtl.checkDailyWork(n, newCtl)
		newCtl.checkDailyWork(n, oldCtl)
		awaitVersion(p, fsm.MinLiveVersion)
	}
	first := p.Nodes[0]
	install(first, thisBuild)
	p.MustFail(1, "--addr", first.Addr, "cluster", "upgrade", "--yes")
	// A node of the previous release knows no higher version, and so reports success.
	stderr := p.MustFail(1, "--addr", p.Nodes[1].Addr, "cluster", "upgrade", "--yes")
	if !strings.Contains(stderr, p.Nodes[2].Name) {
		t.Errorf("the refusal does not name the outdated members: %s", stderr)
	}
	p.Nodectl(nil, "cluster", "change", "--rekey", "--dir", t.TempDir(), "--yes")
	install(p.Nodes[1], thisBuild)
	install(p.Nodes[2], thisBuild)
	install(first, oldProgram) // the old build reads what the new one has written to the log and the data directory
	p.MustFail(1, "--addr", p.Nodes[1].Addr, "cluster", "upgrade", "--yes")
	install(first, thisBuild)
	stop()
	t.Log(l)

	p.AwaitAgreement() // a restore quarantines for good what an interrupted creation has left in a device
	backup := oldCtl.backUp(first)
	enableNewestVersion(p)
	restoreAll(p, backup)
	l.CheckStates(p)
	l.EnableAll(p)
	keys := p.AwaitAgreement()
	l.Compare(keys)
	l.CheckKeysUsable(p)
	p.CheckDevices(keys)
}

// operatorProgram is a nodectl that runs as the operator of a cluster.
type operatorProgram struct {
	t       *testing.T
	cluster *proctest.Cluster
	path    string
}

// run runs a command against the node n, and returns its standard output. The test fails unless the command succeeds.
func (o operatorProgram) run(n *proctest.Node, args ...string) []byte {
	o.t.Helper()
	command := exec.CommandContext(o.t.Context(), o.path, append([]string{
		"--cluster", o.cluster.Path("cluster.json"), "--key", o.cluster.Path("alice.pem"), "--addr", n.Addr,
		"--timeout", proctest.SettleTime.String(),
	}, args...)...)
	var stderr strings.Builder
	command.Env, command.Stderr = []string{"HOME=" + o.cluster.Dir}, &stderr
	stdout, err := command.Output()
	if err != nil {
		o.t.Fatalf("%s: %v\n%s%s", command, err, stdout, &stderr)
	}
	return stdout
}

// backUp makes a backup at the node n, and returns its file.
func (o operatorProgram) backUp(n *proctest.Node) string {
	o.t.Helper()
	file := filepath.Join(o.t.TempDir(), "backup")
	o.run(n, "cluster", "backup", "--out", file)
	return file
}

// checkDailyWork creates and uses keys, makes a backup and reshares, all at the node n. The program other verifies the
// signature, the ciphertext and the backup.
func (o operatorProgram) checkDailyWork(n *proctest.Node, other operatorProgram) {
	o.t.Helper()
	dir := o.t.TempDir()
	signing, encrypting := "daily/sign-"+filepath.Base(dir), "daily/encrypt-"+filepath.Base(dir)
	message := writeInput(o.cluster, "message", []byte("a message"))
	signature, ciphertext := filepath.Join(dir, "signature"), filepath.Join(dir, "ciphertext")
	o.run(n, "key", "create", signing, "--type", "ecdsa-p256")
	o.run(n, "key", "sign", signing, "--in", message, "--out", signature)
	other.run(n, "key", "verify", signing, "--in", message, "--sig", signature)
	o.run(n, "key", "create", encrypting, "--type", "aes-256", "--usage", "encrypt,decrypt")
	o.run(n, "key", "encrypt", encrypting, "--in", message, "--out", ciphertext)
	if got := other.run(n, "key", "decrypt", encrypting, "--in", ciphertext); string(got) != "a message" {
		o.t.Errorf("%s decrypts the ciphertext of %s as %q", other.path, o.path, got)
	}

	var summary struct {
		Verified bool
		Keys     int
	}
	output := other.run(n, "cluster", "backup", "inspect", o.backUp(n), "-o", "json")
	if err := json.Unmarshal(output, &summary); err != nil || !summary.Verified || summary.Keys < 2 {
		o.t.Errorf("%s does not verify the backup of %s: %v\n%s", other.path, o.path, err, output)
	}

	before := dkekStatus(o.cluster).Epoch
	if o.path == realBinary(o.t) {
		o.run(n, "cluster", "change", "--reshare", "--reason", "upgrade", "--yes", "--dir", dir)
	} else {
		o.run(n, "dkek", "reshare", "--reason", "upgrade") // the previous release's command
	}
	if after := dkekStatus(o.cluster); after.Epoch <= before || !after.Proven {
		o.t.Errorf("after a reshare by %s from epoch %d, the DKEK is %+v", o.path, before, after)
	}
}

// The stored cluster of the first release starts with one member dead. Its keys work, but it stays at its old command
// version and refuses newer features. Once the member is removed, the leader raises the version by itself.
func TestReleasedClusterWithADeadMemberIsRaised(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	if !proctest.InOwnNetwork(t) {
		return
	}
	const storedVersion, dead = 2, "node-3"
	r := newRelease(t, releasetest.All()[0])
	dir := r.unpack("cluster.tar.gz")
	must(t, os.RemoveAll(filepath.Join(dir, "D", dead)))
	p := r.start(filepath.Join(dir, "D"))
	p.AwaitReady()
	keys := newExistingKeys(r, dir)
	keys.worksIn(t, p)
	p.CreateKey("today")
	p.Nodectl(nil, "key", "disable", "today")
	p.Nodectl(nil, "client", "remove", "app")

	schedule := []string{"key", "schedule", "released/both", "--rotate-every", "3000d"}
	for _, refused := range [][]string{schedule, {"cluster", "upgrade", "--yes"}} {
		if stderr := p.MustFail(1, refused...); !strings.Contains(stderr, dead) {
			t.Errorf("the refusal of %q does not name the dead member: %s", refused, stderr)
		}
	}
	awaitVersion(p, storedVersion)

	p.Nodectl(nil, "cluster", "remove", dead, "--yes")
	awaitVersion(p, fsm.MinLiveVersion)
	p.Nodectl(nil, schedule...)
	enableNewestVersion(p)
	keys.worksIn(t, p)
}

// enableNewestVersion waits until the leader has raised the cluster to the lowest live version and no further. It then
// runs cluster upgrade.
func enableNewestVersion(p *proctest.Cluster) {
	p.T.Helper()
	awaitVersion(p, fsm.MinLiveVersion)
	p.Nodectl(nil, "cluster", "upgrade", "--yes")
	awaitVersion(p, fsm.CommandVersion)
}

func awaitVersion(p *proctest.Cluster, version int) {
	p.T.Helper()
	p.Eventually(fmt.Sprint("the cluster has command version ", version), func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if err == nil && int(status.CommandVersion) != version {
			err = fmt.Errorf("command version %d", status.CommandVersion)
		}
		return err
	})
}
