//go:build faults

package faults

import (
	"context"
	"crypto/sha256"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/node/api"
)

// crashInEscrow makes an escrow for two people. A dealer dies, or the node that writes the
// files and deals nothing. If the escrow is lost, the test makes another one.
func (c *crashes) crashInEscrow(point string, deals bool, outcome string) {
	c.T.Helper()
	c.inForce()
	byID := func(a, b *proctest.Node) int { return strings.Compare(c.idOf(a), c.idOf(b)) }
	writer := slices.MaxFunc(c.Nodes, byID) // the first holders by their IDs deal
	victim := writer
	if deals {
		victim = slices.MinFunc(c.Nodes, byID)
	}
	people := map[string]*age.X25519Identity{"alice": nil, "bob": nil}
	args := []string{"dkek", "escrow", "--no-wait", "--threshold", "2", at(c.others(victim)...)}
	for name := range people {
		identity, err := testage.GenerateIdentity()
		if err != nil {
			c.T.Fatal(err)
		}
		people[name] = identity
		args = append(args, "--person", name+"="+identity.Recipient().String()+"@"+writer.Name)
	}
	victim.DieAt(point)
	id := c.open(args...)
	c.diesWriting(victim, func(ctx context.Context) error { return c.escrowed(ctx, writer, id, "alice", new([]byte)) })
	if outcome != "success" {
		c.ends(id, outcome)
		id = c.open(args...)
	}
	var partials []*dkek.Secret
	for name, identity := range people {
		var content []byte
		c.Eventually(name+"'s file", func(ctx context.Context) error { return c.escrowed(ctx, writer, id, name, &content) })
		f, err := escrow.Parse(content)
		if err != nil {
			c.T.Fatal(err)
		}
		share, err := f.Open(identity)
		if err != nil {
			c.T.Fatal(err)
		}
		partial, err := f.ComputePartial(share, []string{"alice", "bob"})
		if err != nil {
			c.T.Fatal(err)
		}
		partials = append(partials, partial)
	}
	c.ends(id, "success")
	if whole, err := dkek.CombineXORShares(partials); err != nil || dkek.KCVOf(whole).String() != c.status().DKEK.KCV {
		c.T.Errorf("the files are not the DKEK: %v", err)
	}
	if count := c.audit(writer, "file.written", id); count != 2 {
		c.T.Errorf("%d files are recorded", count)
	}
}

// escrowed makes a node write a person's file, and records it.
func (c *crashes) escrowed(ctx context.Context, n *proctest.Node, id, name string, content *[]byte) error {
	socket := n.SocketClient()
	defer socket.Close()
	var file api.EscrowFile
	if _, err := socket.Do(ctx, api.EscrowFetch, api.EscrowFileRequest{Ceremony: id, Person: name}, &file); err != nil {
		return err
	}
	*content = file.File
	hash := sha256.Sum256(file.File)
	_, err := socket.Do(ctx, api.DKEKWritten, api.WrittenRequest{Ceremony: id, Person: name, SHA256: hash[:]}, nil)
	return err
}
