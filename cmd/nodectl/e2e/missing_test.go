package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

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
			if !strings.Contains(messages, p.Path("newer.backup")) || !strings.Contains(messages, "db/new@1 [disabled, restricted") {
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
	p.run("device quarantine adopt db/rotated@2", "key decrypt db/rotated@2 --in DIR/ciphertext")

	// A device stores no restriction, so nobody may use a key that the cluster no longer knows.
	if shown := p.run("device quarantine adopt db/new@1", "key show db/new"); !strings.Contains(shown, "version 1  disabled") {
		t.Errorf("the adopted key is not disabled:\n%s", shown)
	}
	// An import cannot prove that an adopted AES key is the backup's, so it neither confirms nor denies that.
	code, stdout, stderr := p.Try(nil, "key", "import-backup", p.Path("newer.backup"), "db/new")
	if code != 1 || !strings.Contains(stdout+stderr, "was adopted from a device") {
		t.Errorf("the import of an adopted key exits with %d:\n%s%s", code, stdout, stderr)
	}
}

// The named backup has the keys before they were restricted, and a later one lies next to it.
func TestAnImportAppliesTheRestrictionsOfALaterBackup(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := changedCluster{proctest.StartCluster(t, 1)}
	p.run("client new --out DIR/app.pem", "client add --name app --public DIR/app.pem.pub --prefix db/ --verbs sign",
		"cluster backup --out DIR/empty.backup", "key create db/k --type ecdsa-p256",
		"cluster backup --out DIR/open.backup", "key set db/k --client app", "key disable db/k",
		"cluster backup --out DIR/closed.backup")
	p.Nodes[0].Kill()
	if err := os.RemoveAll(p.Nodes[0].File("backups")); err != nil {
		t.Fatal(err)
	}
	restoreAlone(p.Cluster, "--from", p.Path("empty.backup"))
	var device api.DeviceDetails
	p.Eventually("the device's copy is quarantined", func(ctx context.Context) (err error) {
		if device, err = p.Client().DeviceInfo(ctx, api.DeviceQuery{}); err == nil && len(device.Aside) == 0 {
			return errors.New("nothing is quarantined")
		}
		return err
	})
	p.run(fmt.Sprintf("device quarantine delete %d --node %s --yes", device.Aside[0].Slot, p.Nodes[0].Name))

	var key api.Key
	shown := p.run("key import-backup DIR/open.backup", "key show db/k -o json")
	if err := json.Unmarshal([]byte(shown), &key); err != nil {
		t.Fatal(err)
	}
	if len(key.Clients) != 1 || key.Versions[0].State != api.VersionDisabled {
		t.Errorf("the key is more usable than in the later backup:\n%s", shown)
	}
}
