package e2e

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestRefreshUpdatesTheOperatorsForEveryoneWhoMayFetchThem(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	addClient(p, "dana", "--role", "approver")
	addClient(p, "app", "--prefix", "app/", "--verbs", "sign")
	old, err := os.ReadFile(p.Path("cluster.json"))
	must(t, err)
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--wait")

	for name, wantsBob := range map[string]bool{"alice": true, "bob": true, "dana": true, "app": false} {
		file := writeInput(p, name+".json", old)
		code, _, stderr := p.Try(nil, "--key", p.Path(name+".pem"), "--cluster", file, "cluster", "refresh")
		refreshed, err := os.ReadFile(file)
		must(t, err)
		if code != 0 || strings.Contains(stderr, "warning") || bytes.Contains(refreshed, []byte(`"bob"`)) != wantsBob {
			t.Errorf("%s: exit code %d: %s\n%s", name, code, stderr, refreshed)
		}
	}
}
