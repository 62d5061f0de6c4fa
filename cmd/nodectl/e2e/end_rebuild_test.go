package e2e

import (
	"context"
	"crypto/x509"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A cluster in which an earlier release has left a rebuild unfinished opens, and explains how it becomes usable.
func TestAStoredRebuildIsEndedByHand(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartNodes(t, 1)
	first := p.Nodes[0]
	first.Stop()
	seal, _ := hsm.ParseSource("file:"+first.Seal, "seal secret")
	n, err := node.Open(t.Context(), node.Config{
		Dir: first.File(""), Name: first.Name, Listen: first.Addr, Seal: seal,
		OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
			return drivers.OpenWith(ctx, "soft:"+first.DevicePath(), seal)
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	public, _ := x509.MarshalPKIXPublicKey(p.Key.Public())
	_, err = n.Init(nodetest.WithRebuiltFrom(t.Context(), dkek.ClusterID{1}), node.InitOptions{
		Name: "new", Operators: []node.Operator{{Name: "alice", Public: public}},
	})
	if n.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	first.Start()
	first.AwaitHealth(func(h api.Health) bool { return h.Quorum })
	says := func(want string, args ...string) {
		t.Helper()
		_, printed, said := p.Try(nil, args...)
		if said += printed; !strings.Contains(said, want) || strings.Contains(said, hints.For(cause.NoDKEK)) {
			t.Fatalf("%q: %s", args, said)
		}
	}
	p.Route(first, "init", "--name", "new", "--operator", p.Path("alice.person")) // writes the cluster file
	const finish = "--end-rebuild"
	file := writeInput(p, "file.yaml", []byte("policy: {stale-for: 5m}\nkeys: {k: {type: aes-256}}\nversion: 1\n"))
	says(finish, "apply", file, "--yes", "--create-keys")
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--approvals", "1", "--wait")
	says(finish, "cluster", "diagnose")
	says(finish, "cluster", "status")
	says("unfinished", "operator", "policy")
	says("ends a rebuild without checking", "operator", "policy", "--end-rebuild", "--wait")
	if policy := p.Nodectl(nil, "operator", "policy"); strings.Contains(policy, "rebuild") || !strings.Contains(policy, "5 min") {
		t.Error(policy)
	}
}
