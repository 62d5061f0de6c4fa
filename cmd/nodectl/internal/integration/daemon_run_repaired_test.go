package integration_test

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// A node ends with the exit code of each row of docs/repair/repair-start.md. When the file is as it was, the check passes,
// and the same node starts again.
func TestANodeThatDidNotStartIsRepaired(t *testing.T) {
	testtier.Long(t)
	m := newMachine(t)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	config := filepath.Join(m.dir, "config.yaml")
	must(os.WriteFile(config, []byte("seal-source: "+m.newSeal("seal")+"\n"), 0o600))
	is := m.start("--config", config).Fingerprint
	if _, code := m.nodectl("person", "new", "alice", "--dir", m.dir, "--no-passphrase"); code != 0 {
		t.Fatalf("person new: exit code %d", code)
	}
	p := &proctest.Cluster{T: t, Dir: m.dir}
	p.Route(&proctest.Node{APIAddress: "unix:" + filepath.Join(m.data, "socket")}, "init", "--operator", p.Path("alice.person"))
	starts := func(more ...string) (int, string) {
		var said bytes.Buffer
		ctx, cancel := context.WithTimeout(t.Context(), proctest.SettleTime)
		defer cancel()
		args := append([]string{"run", "--config", config, "--name", "late", "--dir", m.data, "--listen", m.listen}, more...)
		return run(ctx, args, cli.Streams{In: strings.NewReader(""), Out: &said, Err: &said}, os.Getenv), said.String()
	}
	page, err := os.ReadFile("../../../../docs/repair/repair-start.md")
	must(err)
	damage := func(path string) (former []byte) {
		m.stop()
		former, err := os.ReadFile(path)
		must(err)
		must(os.WriteFile(path, bytes.Repeat([]byte("{"), len(former)), 0o600))
		return former
	}
	for _, row := range []struct{ file, cause string }{
		{config, "the configuration is wrong"},
		{filepath.Join(m.data, "identity"), "a file other than the log is damaged"},
	} {
		found := regexp.MustCompile(`(?m)^\| (\d) \|[^|]*` + row.cause).FindSubmatch(page)
		if found == nil {
			t.Fatalf("the page has no row with %q", row.cause)
		}
		former := damage(row.file)
		if code, said := starts(); strconv.Itoa(code) != string(found[1]) {
			t.Errorf("%s: exit code %d, and the page says %s:\n%s", row.cause, code, found[1], said)
		}
		if code, said := starts("--check"); code == 0 {
			t.Errorf("%s: the check ends with %d:\n%s", row.cause, code, said)
		}
		must(os.WriteFile(row.file, former, 0o600))
		if code, said := starts("--check"); code != 0 {
			t.Errorf("%s: the check fails after the repair:\n%s", row.cause, said)
		}
		if now := m.start("--config", config); now.Fingerprint != is {
			t.Errorf("%s: another node has started", row.cause)
		}
	}

	// A node with a damaged log runs, and reports the damage.
	log := filepath.Join(m.data, "raft/log.db")
	former := damage(log)
	if held := m.start("--config", config); held.Cause != api.CauseHeld || !strings.Contains(held.Missing, log+" is damaged") {
		t.Errorf("with a damaged log, the status is %+v", held)
	}
	m.stop()
	must(os.WriteFile(log, former, 0o600))
	if now := m.start("--config", config); now.Fingerprint != is || now.Cause == api.CauseHeld {
		t.Errorf("with the log back, the status is %+v", now)
	}
}
