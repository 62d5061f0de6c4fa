package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Under dual control, one operator cannot remove a holder that is down and has one of the last two shares. Two can.
func TestOperatorsAcceptTheLossOfAShare(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	bob := p.Path("bob.pem")
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--wait")
	p.Nodectl(nil, "operator", "policy", "--approvals", "2", "--dual-control", "--wait")
	if err := os.Remove(p.Nodes[1].File("shares/1-1")); err != nil {
		t.Fatal(err)
	}
	p.Nodes[2].Stop()
	p.CreateKey("a-leader-is-elected")
	if said := p.MustFail(1, "cluster", "remove", "node-3", "--yes"); !strings.Contains(said, "--accept-loss") {
		t.Fatalf("a plain removal: %s", said)
	}
	code, _, said := p.Try(nil, "cluster", "remove", "node-3", "--accept-loss", "--yes", "--no-wait")
	_, id, waits := strings.Cut(said, "nodectl approve ")
	if code != 0 || !waits || !strings.Contains(said, "warning: without this member") {
		t.Fatalf("exit %d: %s", code, said)
	}
	code, _, said = p.Try(nil, "--key", bob, "approve", id[:32], "--yes")
	if code != 0 || !strings.Contains(said, "no device could be provisioned") {
		t.Fatalf("exit %d: %s", code, said)
	}
	p.Nodectl(nil, "cluster", "remove", "node-3", "--accept-loss", "--yes")
}
