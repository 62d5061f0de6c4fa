package e2e

import (
	"os"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// Bob's cluster file is from before he became an operator, so it does not stop him at a member that is gone.
func TestARemovalFollowsThatOfAnotherOperator(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 5)
	key, file := p.Path("bob.pem"), p.Path("bob.json")
	content, err := os.ReadFile(p.Path("cluster.json"))
	if err == nil {
		err = os.WriteFile(file, content, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	p.Nodectl(nil, "client", "new", "--out", key)
	p.Nodectl(nil, "operator", "add", key+".pub", "--wait")
	p.Nodectl(nil, "cluster", "remove", "node-5", "--yes")
	p.Nodectl(nil, "--key", key, "--cluster", file, "cluster", "remove", "node-4", "--yes")
	p.Nodectl(nil, "--key", key, "--cluster", file, "cluster", "change", "--reshare", "--yes", "--dir", t.TempDir())
}
