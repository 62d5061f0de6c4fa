package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// finalCommands returns the commands with which output ends.
func finalCommands(output string) (commands []string) {
	lines := strings.Split(strings.TrimSpace(output), "\n")
	for _, line := range slices.Backward(lines) {
		if !strings.HasPrefix(line, "  nodectl ") {
			break
		}
		commands = slices.Insert(commands, 0, strings.TrimPrefix(line, "  nodectl "))
	}
	return commands
}

// restoreAlone restores a cluster of one node that has lost its log.
func restoreAlone(p *proctest.Cluster, args ...string) {
	p.T.Helper()
	n := p.Nodes[0]
	n.Kill()
	n.LoseLog()
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Cause == api.CauseHeld })
	p.Restore(append(args, "--accept-loss")...)
	p.AwaitReady()
}

// changedCluster is a cluster of one node with two backups, between which keys were added and access was taken away.
type changedCluster struct{ *proctest.Cluster }

// run runs command lines, in which DIR stands for the cluster's directory, and returns the last one's output.
func (p changedCluster) run(commands ...string) (output string) {
	p.T.Helper()
	for _, command := range commands {
		args := strings.Fields(strings.ReplaceAll(command, "DIR", p.Dir))
		if slices.Contains([]string{"key delete", "key set", "device retire"}, args[0]+" "+args[1]) {
			args = append(args, "--yes")
		}
		output = p.Nodectl(nil, args...)
	}
	return output
}

// startChangedCluster writes older.backup and newer.backup. The node is stopped, and has no record of the changes.
func startChangedCluster(t *testing.T) changedCluster {
	p := changedCluster{proctest.StartCluster(t, 1)}
	for _, name := range []string{"app", "ci", "stolen"} {
		p.run("client new --out DIR/"+name+".pem",
			"client add --name "+name+" --public DIR/"+name+".pem.pub --prefix db/ --verbs encrypt,decrypt")
	}
	for _, name := range []string{"deleted", "disabled", "restricted", "rotated", "ruled"} {
		p.run("key create db/" + name + " --type aes-256")
	}
	status, err := p.Client().DKEKStatus(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	p.run("cluster backup --out DIR/older.backup",
		"client remove stolen",
		"client set ci --remove-verbs decrypt --prefix db/ci/ --valid-for 30d",
		"client limit ci --prefix db/ci/ --rate 5/m --hours 08:00-18:30 --days mon-fri --zone UTC",
		"key create db/new --type aes-256", "key set db/new --client app", "key disable db/new",
		"key rotate db/rotated", "key encrypt db/rotated --in DIR/app.pem.pub --out DIR/ciphertext",
		"key disable db/disabled", "key delete db/deleted",
		"key set db/restricted --client app", "key rule set db/ruled --approvals 1",
		"device retire GONE --lost --kcv "+status.KCV+" --reason burglary",
		"export --out DIR/newer.yaml", "cluster backup --out DIR/newer.backup")
	p.Nodes[0].Kill()
	for _, name := range []string{"known-clients", "known-devices", "rules", "backups"} {
		if err := os.RemoveAll(p.Nodes[0].File(name)); err != nil {
			t.Fatal(err)
		}
	}
	return p
}

// Even if the base is the older backup, a restore leaves no change of the newer one to be repeated.
func TestARestoreKeepsTheChangesOfANewerBackup(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := startChangedCluster(t)
	restoreAlone(p.Cluster, "--base", p.Path("older.backup"), "--from", p.Path("newer.backup"))
	p.run("key decrypt db/rotated@2 --in DIR/ciphertext", "apply DIR/newer.yaml --diff --prune")
	for _, name := range []string{"db/new", "db/disabled", "db/deleted"} {
		if shown := p.run("key show " + name); !strings.Contains(shown, "version 1  disabled") {
			t.Errorf("%s is not disabled:\n%s", name, shown)
		}
	}
	if status := p.run("cluster status"); !strings.Contains(status, "GONE") {
		t.Errorf("the lost device is not listed:\n%s", status)
	}
}

// The newer backup turns up only after the restore. An import names every change that the restore has lost.
func TestAnImportNamesWhatARestoreHasLost(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := startChangedCluster(t)
	restoreAlone(p.Cluster, "--from", p.Path("older.backup"))

	// The directory's newest backup hides the one with the missing key.
	p.run("cluster backup --out DIR/restored.backup")
	var messages string
	for _, names := range [][]string{{"db/new"}, nil} {
		p.Eventually("an import from the directory names the missing key", func(context.Context) error {
			_, _, messages = p.Try(nil, append([]string{"key", "import-backup", p.Dir}, names...)...)
			if !strings.Contains(messages, p.Path("newer.backup")) || !strings.Contains(messages, "db/new@1 (clients: app)") {
				return errors.New(messages)
			}
			return nil
		})
	}
	for _, subject := range []string{"stolen", "ci", "GONE", "db/disabled@1", "db/deleted@1", "db/restricted", "db/ruled"} {
		if !regexp.MustCompile(`\b` + subject + `\b`).MatchString(messages) {
			t.Errorf("the import does not name %s:\n%s", subject, messages)
		}
	}
	p.run(finalCommands(messages)...)
	p.run("key decrypt db/rotated@2 --in DIR/ciphertext")

	// The restricted key has no command, but a warning that describes these steps.
	p.run("device quarantine adopt db/new@1", "key set db/new --client app")
	// An import cannot prove that an adopted AES key is the backup's, so it neither confirms nor denies that.
	code, stdout, stderr := p.Try(nil, "key", "import-backup", p.Path("newer.backup"), "db/new")
	if code != 1 || !strings.Contains(stdout+stderr, "was adopted from a device") {
		t.Errorf("the import of an adopted key exits with %d:\n%s%s", code, stdout, stderr)
	}
}

// The off-site backups predate a rekey. A rebuild from them names the newer DKEK, and calls for a rekey.
func TestARebuildOntoASupersededDKEKCallsForARekey(t *testing.T) {
	testtier.Long(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	p := proctest.StartNodes(t, 0)
	t.Chdir(p.Dir)
	run := func(line string) string { return p.Nodectl(nil, strings.Fields(line)...) }
	run("person new alice --no-passphrase")
	run("person new bob --no-passphrase")
	const setup = "cluster setup alice.person bob.person --no-dual-control --yes"
	run(setup + prepareNodes(p, "old-a", "old-b"))
	proctest.ShortenEscrowNames(t, ".")
	run("key create orders --type aes-256")
	if err := os.Mkdir("offsite", 0o700); err != nil {
		t.Fatal(err)
	}
	run("cluster backup --out offsite/stale.backup")
	run("key create before-rekey --type aes-256")
	run("cluster change --rekey alice.person bob.person --yes")
	var newer api.DKEK
	if err := json.Unmarshal([]byte(run("dkek status -o json")), &newer); err != nil {
		t.Fatal(err)
	}
	p.Nodes[0].Stop()
	p.Nodes[1].Stop()

	const rekey = "nodectl cluster change --rekey "
	rehearsal := run("cluster backup inspect offsite --escrow . --identity alice.key")
	rebuild := strings.Fields(setup + " --from offsite --escrow . --at a=2" + prepareNodes(p, "a", "b"))
	enter := strings.Fields("alice.escrow --identity alice.key bob.escrow --identity bob.key " +
		"--with alice,bob")
	for name, output := range map[string]string{
		"rehearsal": rehearsal, "rebuild": p.SetUpWithFiles(p.Nodes[2], enter, rebuild),
	} {
		if !strings.Contains(output, "has the newer DKEK "+newer.KCV) || !strings.Contains(output, rekey) {
			t.Errorf("the %s does not call for a rekey:\n%s", name, output)
		}
		// The newest backup has the key only under the newer DKEK, but the rekey's first backup can restore it.
		if !regexp.MustCompile(`missing \(before-rekey@1\).* run nodectl key import-backup`).MatchString(output) {
			t.Errorf("the %s does not offer the key from before the rekey:\n%s", name, output)
		}
	}
}

// A rebuild's hint names the escrow holder who is not an operator. A key that the rebuild leaves out does not return
// when the directory is imported after a later repair.
func TestARebuildKeepsItsHoldersAndOmissions(t *testing.T) {
	testtier.Long(t)
	if !proctest.InOwnProcess(t) {
		return
	}
	p := proctest.StartNodes(t, 0)
	t.Chdir(p.Dir)
	run := func(line string) string { return p.Nodectl(nil, strings.Fields(line)...) }
	try := func(line string) (int, string) {
		code, _, stderr := p.Try(nil, strings.Fields(line)...)
		return code, stderr
	}
	run("person new alice --no-passphrase")
	run("person new accountant --no-passphrase")
	run("cluster setup alice.person accountant.person --no-dual-control --yes " + prepareNodes(p, "old"))
	proctest.ShortenEscrowNames(t, ".")
	run("key create orders --type aes-256")
	run("key create leaked --type ecdsa-p256")
	if err := os.Mkdir("offsite", 0o700); err != nil {
		t.Fatal(err)
	}
	run("cluster backup --out offsite/old.backup")
	p.Nodes[0].Stop()

	const files = " alice.person accountant.person"
	p.Nodes = nil // the old machine is lost
	rebuild := "cluster setup --from offsite --escrow . --without-key leaked --yes " + prepareNodes(p, "a")
	if _, stderr := try(rebuild); !strings.Contains(stderr, "add"+files+" to ") {
		t.Fatalf("the hint does not name both holders:\n%s", stderr)
	}
	enter := strings.Fields("alice.escrow --identity alice.key accountant.escrow " +
		"--identity accountant.key --with alice,accountant")
	p.SetUpWithFiles(p.Nodes[0], enter, strings.Fields(rebuild+" --at a=2"+files))
	run("cluster backup --out rebuilt.backup")
	restoreAlone(p, "--from", p.Path("rebuilt.backup"))

	if code, stderr := try("key import-backup offsite"); code == 0 {
		t.Errorf("the previous cluster's backup was imported:\n%s", stderr)
	}
	run("cluster backup --out offsite/restored.backup")
	code, stderr := try("key import-backup offsite")
	if code != 0 || !strings.Contains(stderr, "leaked may be missing on purpose") || finalCommands(stderr) != nil {
		t.Errorf("the omitted key is not merely named (exit %d):\n%s", code, stderr)
	}
	if code, _ := try("key show leaked"); code == 0 {
		t.Error("the omitted key has returned")
	}
}
