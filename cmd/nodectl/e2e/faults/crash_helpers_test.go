//go:build faults

package faults

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// deviceDKEK opens a stopped node's device and asks for its DKEK.
func deviceDKEK(n *proctest.Node) hsm.DKEKStatus {
	n.T.Helper()
	return proctest.QueryDevice(n, func(device hsm.Device) (hsm.DKEKStatus, error) { return device.DKEK(n.T.Context()) })
}

// others returns all nodes except these.
func (c *crashes) others(but ...*proctest.Node) []*proctest.Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *proctest.Node) bool { return slices.Contains(but, n) })
}

// follower returns a node that does not lead.
func (c *crashes) follower() *proctest.Node {
	c.T.Helper()
	return c.others(c.Leader())[0]
}

// at returns the option with which nodectl asks only these nodes.
func at(nodes ...*proctest.Node) string {
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.Addr)
	}
	return "--addr=" + strings.Join(addresses, ",")
}

// status returns the status from the first of these nodes that answers.
func (c *crashes) status(nodes ...*proctest.Node) api.Status {
	c.T.Helper()
	status, _, err := c.Client(nodes...).Status(c.T.Context())
	if err != nil {
		c.T.Fatal(err)
	}
	return status
}

// create makes a key at a node, and waits until it is acknowledged.
func (c *crashes) create(n *proctest.Node, name string, id byte) {
	c.T.Helper()
	c.Eventually(name+" is acknowledged", func(ctx context.Context) error { return c.tryCreate(ctx, n, name, id) })
}

// tryCreate asks for a key, with a request ID that is made of id.
func (c *crashes) tryCreate(ctx context.Context, n *proctest.Node, name string, id byte) error {
	key, err := c.Client(n).CreateKey(withID(ctx, id), api.KeyCreateRequest{Name: name, Type: "ecdsa-p256"})
	if err != nil {
		return err
	}
	public, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
	if err == nil {
		c.acked[name] = public
	}
	return err
}

func withID(ctx context.Context, id byte) context.Context {
	return client.WithRequestID(ctx, [16]byte{id})
}

// audit counts the audit records of an action that contain all of these words, in a node's own
// state.
func (c *crashes) audit(n *proctest.Node, action string, words ...string) int {
	c.T.Helper()
	var audit api.Audit
	if err := json.Unmarshal([]byte(c.Nodectl(n, "audit", "-o", "json")), &audit); err != nil {
		c.T.Fatal(err)
	}
	count := 0
	for _, r := range audit.Records {
		text := r.Action + " " + r.Target + " " + r.Detail
		if r.Action == action && !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(text, word) }) {
			count++
		}
	}
	return count
}

// open opens a ceremony with alice's approval, and returns its ID.
func (c *crashes) open(args ...string) string {
	c.T.Helper()
	c.Leader() // the node that was killed last may have led
	return strings.TrimSpace(c.Nodectl(nil, append(args, "--reason", "a row of the table")...))
}

// ends waits until a ceremony ends, and checks the outcome.
func (c *crashes) ends(id, outcome string) {
	c.T.Helper()
	var last api.Ceremony
	c.Eventually("ceremony "+id+" ends", func(ctx context.Context) error {
		if _, err := c.Client().Do(ctx, api.CeremonyShow, api.CeremonyQuery{ID: id}, &last); err != nil || last.Outcome == "" {
			return fmt.Errorf("%+v: %w", last.Progress, err)
		}
		return nil
	})
	if last.Outcome != outcome {
		c.T.Fatalf("ceremony %s ended as %s (%s), want %s", id, last.Outcome, last.Detail, outcome)
	}
}
