package e2e

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// A release's scripts for a real cluster work with this build. They expect that the leader stays, so like
// TestDev this test and the next do not run in parallel with others.
func TestReleasedScriptsWithACluster(t *testing.T) {
	testtier.Programs(t, "openssl")
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		d := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"))
		t.Run("together", func(t *testing.T) { r.RunScripts(t, releasetest.Cluster, withCluster(t, d, d.Program)) })
		t.Run("alone", func(t *testing.T) { r.RunScripts(t, releasetest.OwnCluster, withCluster(t, d, d.Program)) })
	})
}

// A release makes a cluster, whose nodes are then upgraded. Its nodectl, Go client and agent keep working.
func TestReleasedProgramsUseNewNodes(t *testing.T) {
	testtier.Programs(t, "bash", "curl", "openssl", "pkcs11-tool", "ssh-add", "ssh-keygen")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so")
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		goClient := r.Build(t, "testdata/oldclient/main.go")
		old := proctest.StartDev(t, r.Nodectl(t), filepath.Join(t.TempDir(), "d"))
		old.Must("key", "create", "before-the-upgrade", "--type", "ecdsa-p256")
		old.Interrupt()
		d := proctest.StartDev(t, realBinary(t), old.Dir)
		d.Eventually("the leader has raised the command version", func() bool {
			return int(printedBy[api.Status](d, "cluster", "status").CommandVersion) == r.Upgraded
		})
		applications := func(prefix string) {
			runIn(t, d, goClient, prefix+"go/")
			if r.Has(t, "node/agent") {
				runIn(t, d, old.Program, "agent", "--prefix", prefix+"agent/", "--ssh-prefix", prefix+"agent/", "--listen", "127.0.0.1:0",
					"--", "bash", "-euxc", usesAgent, "bash", prefix+"agent")
			}
		}

		backups := r.Differences(t, releasetest.Backup)
		backUpWith(t, old, d, backups, "right after the upgrade")
		applications("upgraded/")
		t.Run("scripts", func(t *testing.T) { r.RunScriptsWithOldNodectl(t, releasetest.Cluster, withCluster(t, d, old.Program)) })
		d.Must("key", "delete", "before-the-upgrade", "--yes")
		backUpWith(t, old, d, backups, "after clients were added and keys deleted")

		d.Must("cluster", "upgrade", "--yes")
		applications("enabled/")
		old.Must("cluster", "status")
		old.Must("key", "rotate", "upgraded/go/ed25519")
	})
}

// printedBy returns what a command prints as JSON, after any warnings.
func printedBy[T any](d *proctest.Dev, args ...string) (answer T) {
	d.T.Helper()
	out := d.Must(append(args, "-o", "json")...)
	if err := json.NewDecoder(strings.NewReader(out[max(0, strings.Index(out, "{")):])).Decode(&answer); err != nil {
		d.T.Fatalf("%v\n%s", err, out)
	}
	return answer
}

// backUpWith makes a backup with the old nodectl, and compares it with one that this build makes.
func backUpWith(t *testing.T, old, d *proctest.Dev, differences *releasetest.Differences, when string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "backup")
	if said, code := old.Nodectl("cluster", "backup", "--out", file); code != 0 {
		differences.Report("it is written "+when, said)
		return
	}
	d.Must("cluster", "backup", "--out", file+".new")
	type summary struct {
		Verified bool
		Keys     int
	}
	want := printedBy[summary](d, "cluster", "backup", "inspect", file+".new")
	for _, reader := range []*proctest.Dev{old, d} {
		if got := printedBy[summary](reader, "cluster", "backup", "inspect", file); got != want || !got.Verified || got.Keys == 0 {
			t.Errorf("%s, %s finds %+v in the backup, want %+v", when, reader.Program, got, want)
		}
	}
}

// runIn runs a program as the operator of a development cluster, in a home folder of its own.
func runIn(t *testing.T, d *proctest.Dev, program string, args ...string) {
	t.Helper()
	home := publicFolder(t) // the path of a socket must be short
	c := exec.CommandContext(t.Context(), program, args...)
	c.Dir, c.Env = home, append(d.Env(), "PATH="+os.Getenv("PATH"), "HOME="+home, "XDG_RUNTIME_DIR="+home)
	if out, err := c.CombinedOutput(); err != nil {
		t.Errorf("%s: %v\n%s", program, err, out)
	}
}

// usesAgent makes and uses keys below $1 through Transit, ssh and PKCS #11.
const usesAgent = `
mount=$1
transit() { curl --silent --show-error --fail-with-body \
	--header "X-Vault-Request: true" --header "X-Vault-Token: $VAULT_TOKEN" --data "$2" "$VAULT_ADDR/v1/$mount/$1"; }
transit keys/aes '{}'
sealed=$(transit encrypt/aes '{"plaintext": "dGV4dA=="}' | grep -o '"ciphertext": *"[^"]*"')
transit keys/aes/rotate '{}'
transit decrypt/aes "{$sealed}" | grep -F dGV4dA==

transit keys/ec '{"type": "ecdsa-p256"}'
ssh-add -L > ec.pub
ssh-add -T ec.pub

ssh-keygen -e -m PKCS8 -f ec.pub > ec.pem
openssl dgst -sha256 -binary ec.pub > digest
pkcs11-tool --module /usr/lib/*/pkcs11/p11-kit-client.so --sign --mechanism ECDSA --signature-format openssl -i digest -o signature
openssl dgst -sha256 -verify ec.pem -signature signature ec.pub
`
