package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// warns runs a command that must succeed without a question, and must print the warning only on stderr.
func warns(p *proctest.Cluster, warning string, args ...string) {
	p.T.Helper()
	if code, printed, said := p.Try(nil, args...); code != 0 || !strings.Contains(said, warning) || strings.Contains(printed, warning) {
		p.T.Errorf("%v: exit code %d, want 0 and %q on stderr\nstdout: %s\nstderr: %s", args, code, warning, printed, said)
	}
}

func TestCommandsSayWhoUsedAKey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	warns(p, "no use of k is recorded since", "key", "show", "k", "-o", "wide")
	p.Nodectl(nil, "key", "csr", "k", "--subject", "CN=k")
	if printed := p.Nodectl(nil, "key", "show", "k", "-o", "json"); !strings.Contains(printed, `"caller": "alice"`) {
		t.Errorf("the JSON names no caller: %s", printed)
	}
	for _, verb := range []string{"show", "disable", "delete"} {
		warns(p, "by operator alice (sign", "key", verb, "k")
	}
}

func TestExpiresSaysThatTheRightStays(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	guest, bob := filepath.Join(t.TempDir(), "guest.pem"), filepath.Join(t.TempDir(), "bob.pem")
	p.Nodectl(nil, "client", "new", "--out", guest)
	p.Nodectl(nil, "operator", "new", "--out", bob)
	p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")
	p.Nodectl(nil, "key", "disable", "k")
	for _, args := range [][]string{
		{"client", "add", "--name", "guest", "--public", guest + ".pub", "--prefix", "k", "--verbs", "list"},
		{"client", "set", "guest", "--add-verbs", "sign"},
		{"client", "limit", "guest", "k", "--rate", "1/d"},
		{"client", "unlimit", "guest", "k"},
		{"key", "enable", "k"},
		{"key", "rule", "set", "k", "--approvals", "1", "--wait"},
		{"key", "rule", "remove", "k", "--wait"},
		{"operator", "policy", "--delete-after", "24h", "--wait"},
		{"operator", "add", bob + ".pub", "--approvals", "1", "--wait"},
	} {
		warns(p, "does not expire", append(args, "--expires", "10m")...)
	}
	if code, _, said := p.Try(nil, "cluster", "token", "--name", "next", "--expires", "10m"); code != 0 || strings.Contains(said, "does not expire") {
		t.Errorf("a token does expire: exit code %d: %s", code, said)
	}
}
