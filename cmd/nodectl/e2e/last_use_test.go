package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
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
