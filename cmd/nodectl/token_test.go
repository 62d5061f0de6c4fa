package main

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A token that was made without --via works even if the first member in the cluster file is
// down.
func TestATokenNamesAMemberThatAnswers(t *testing.T) {
	p := newProcesses(t, 3)
	p.nodectl(p.nodes[0], "cluster", "init", "--operator", p.path("alice.pem.pub"))
	for _, n := range p.nodes[1:] {
		p.join(n)
	}
	p.awaitVoters()
	first, others := p.nodes[0], p.nodes[1:]
	first.kill()
	p.eventually("the others miss the first one", func(ctx context.Context) error {
		for _, n := range others {
			status, _, err := p.client(n).Status(ctx)
			if err != nil || !status.Quorum {
				return errors.Join(err, errors.New("no quorum"))
			}
			if slices.ContainsFunc(status.Members, func(m api.Member) bool { return m.Name == first.name && m.Reachable }) {
				return errors.New(n.name + " does not")
			}
		}
		return nil
	})
	fresh := p.add("node-4")
	fresh.awaitUnsealed()
	p.join(fresh)
	first.start()
	p.nodes = append(p.nodes, fresh)
	p.awaitVoters()
	first.kill()
	p.newToken("--via", first.name) // the member that --via names is used in any case
	if token, err := api.ParseJoinToken(p.tokens[len(p.tokens)-1]); err != nil || token.Address != first.addr {
		t.Errorf("by name: %+v, %v", token, err)
	}
}

// An operator's cluster file follows a member whose former key proves its new one. So a token that is
// made after rotations names the present key.
func TestATokenFollowsRotatedKeys(t *testing.T) {
	p := newProcesses(t, 1)
	first := p.nodes[0]
	p.nodectl(first, "cluster", "init", "--operator", p.path("alice.pem.pub"))
	for range 2 {
		p.nodectl(first, "cluster", "rotate-key")
	}
	fresh := p.add("node-2")
	fresh.awaitUnsealed()
	p.join(fresh)
	p.newToken("--via", fresh.name) // which refreshes the file

	file, err := client.ReadClusterFile(p.path("cluster.json"))
	if err != nil {
		t.Fatal(err)
	}
	at := slices.IndexFunc(file.Cluster.Members, func(m api.Endpoint) bool { return m.Name == fresh.name })
	file.Cluster.Members[at].Fingerprint = strings.Repeat("ab", 32)
	if err := file.Write(p.path("cluster.json")); err != nil {
		t.Fatal(err)
	}
	if code, _, said := p.try(first, "cluster", "token", "--via", fresh.name); code != 1 || !strings.Contains(said, "has another key") {
		t.Errorf("a key that no rotation proves: exit %d\n%s", code, said)
	}
}
