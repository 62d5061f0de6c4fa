package main

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	nodeapi "github.com/keycustodian/keycustodian/node/api"
)

// A custodian loses its identity, share and device. The database's peers never change, so the new one has its name.
func TestADeadCustodianIsReplacedFromGo(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	ctx, c := t.Context(), startSealed(t, "a", "b", "c")
	c.must(c.nodes[0], "PUT", "/values/"+plantedName, []byte(plantedValue))
	op, check := c.operator(), c.check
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
	_, err := op.RemoveMember(ctx, nodeapi.MemberRemoveRequest{Node: dead.name})
	check(err)

	socket := c.socket(dead)
	var own nodeapi.Status
	eventually(t, "start the new custodian", func() (err error) {
		if own, err = socket.ClusterStatus(ctx); err == nil && own.Node.Fingerprint == "" {
			return errors.New("it has no key yet")
		}
		return err
	})
	c.join(op, dead)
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
