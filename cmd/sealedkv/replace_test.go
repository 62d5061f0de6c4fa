package main

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	nodeapi "github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A custodian loses its identity, share and device. The database's peers never change, so the new one has its name.
func TestADeadCustodianIsReplacedFromGo(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%v\n%s", err, operator.Hint(err))
		}
	}
	ctx, c := t.Context(), startSealed(t, "a", "b", "c")
	c.must(c.nodes[0], "PUT", "/values/"+plantedName, []byte(plantedValue))
	content, err := os.ReadFile(c.path("alice.pem"))
	check(err)
	key, err := client.ParseKey(content)
	check(err)
	op, err := operator.Dial(operator.Config{Path: c.path("cluster.json"), Signer: key})
	check(err)
	defer op.Close()
	finish := func(ceremony nodeapi.Ceremony, err error) {
		t.Helper()
		check(err)
		_, err = op.Wait(ctx, ceremony)
		check(err)
	}

	dead := c.nodes[0]
	if dead == c.leader() {
		dead = c.nodes[1]
	}
	dead.end(syscall.SIGKILL)
	check(os.RemoveAll(c.path(dead.name + "/custodian")))
	c.start(dead, "sealed")
	_, err = op.RemoveMember(ctx, nodeapi.MemberRemoveRequest{Node: dead.name})
	check(err)

	socket, err := client.New(client.Config{Addresses: []string{"unix:" + c.path(dead.name+"/custodian/socket")}})
	check(err)
	defer socket.Close()
	var own nodeapi.Status
	eventually(t, "start the new custodian", func() (err error) {
		if own, err = socket.ClusterStatus(ctx); err == nil && own.Node.Fingerprint == "" {
			return errors.New("it has no key yet")
		}
		return err
	})
	token, _, err := op.CreateJoinToken(ctx, nodeapi.TokenCreateRequest{Name: dead.name}, "")
	check(err)
	check(os.WriteFile(c.path("token"), []byte(token), 0o600))
	c.mustNodectl(dead, "cluster", "join", "--token-file", c.path("token"))
	check(op.AcceptMembers(ctx, own.Node.Fingerprint))
	finish(op.Reshare(ctx, nodeapi.ReshareRequest{}))
	finish(op.ReplaceDevice(ctx, nodeapi.ReplaceRequest{Node: dead.name}))

	// With the other devices gone, only the new one can open the database.
	for _, p := range c.nodes {
		p.end(syscall.SIGTERM)
		if p != dead {
			check(os.Remove(c.path(p.name + "/custodian/device")))
		}
	}
	for _, p := range c.nodes {
		c.start(p, "sealed")
	}
	if got := c.must(dead, "GET", "/values/"+plantedName, nil); string(got) != plantedValue {
		t.Errorf("the value is %q", got)
	}
}
