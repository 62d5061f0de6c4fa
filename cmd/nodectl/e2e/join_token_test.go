package e2e

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A token that was made without --via works even if the first member in the cluster file is
// down.
func TestATokenNamesAMemberThatAnswers(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartNodes(t, 3)
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	first, others := p.Nodes[0], p.Nodes[1:]
	first.Kill()
	p.Eventually("the others miss the first one", func(ctx context.Context) error {
		for _, n := range others {
			status, _, err := p.Client(n).Status(ctx)
			if err != nil || !status.Quorum {
				return errors.Join(err, errors.New("no quorum"))
			}
			if slices.ContainsFunc(status.Members, func(m api.Member) bool { return m.Name == first.Name && m.Reachable }) {
				return errors.New(n.Name + " does not")
			}
		}
		return nil
	})
	fresh := p.Add("node-4")
	fresh.AwaitUnsealed()
	p.Join(fresh)
	first.Start()
	p.Nodes = append(p.Nodes, fresh)
	p.AwaitVoters()
	first.Kill()
	p.NewToken("--via", first.Name) // the member that --via names is used in any case
	if token, err := api.ParseJoinToken(p.Tokens[len(p.Tokens)-1]); err != nil || token.Address != first.Addr {
		t.Errorf("by name: %+v, %v", token, err)
	}
}

// An operator's cluster file follows a member whose former key proves its new one. So a token that is
// made after rotations names the present key.
func TestATokenFollowsRotatedKeys(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartNodes(t, 1)
	first := p.Nodes[0]
	p.Init(first)
	for range 2 {
		p.Nodectl(first, "cluster", "rotate-key")
	}
	fresh := p.Add("node-2")
	fresh.AwaitUnsealed()
	p.Join(fresh)
	p.NewToken("--via", fresh.Name) // which refreshes the file

	file, err := client.ReadClusterFile(p.Path("cluster.json"))
	if err != nil {
		t.Fatal(err)
	}
	at := slices.IndexFunc(file.Cluster.Members, func(m api.Endpoint) bool { return m.Name == fresh.Name })
	file.Cluster.Members[at].Fingerprint = strings.Repeat("ab", 32)
	if err := file.Write(p.Path("cluster.json")); err != nil {
		t.Fatal(err)
	}
	if code, _, said := p.TryRoute(first, "token", "--via", fresh.Name); code != 1 || !strings.Contains(said, "has a different node key") {
		t.Errorf("a key that no rotation proves: exit %d\n%s", code, said)
	}
}
