package main

import (
	"encoding/json"
	"os"
	"strconv"
	"strings"
	"syscall"
)

// rekeyStep returns the step that makes rekey-DUE.tar.gz: it starts the cluster of an earlier archive, and
// takes it to where that step of a rekey is due.
func rekeyStep(due, from string, advance func(*devCluster)) step {
	name := "rekey-" + due
	return step{name + ".tar.gz", func(m *generator) {
		c := m.start(m.unpack(from+".tar.gz", name).dir)
		defer c.stop()
		check(os.Remove(c.at(from + ".backup")))
		advance(c)
		c.awaitStep(due)
		c.nodectl("cluster", "backup", "--out", c.at(name+".backup"))
		c.saveOutputs("key list", "key list --older", "dkek status")
		c.packAll(name + ".tar.gz")
	}, "node/api/rekey.go"}
}

func (c *devCluster) awaitStep(due string) {
	await("the step "+due+" is due", func() bool {
		var status struct{ Rekey struct{ Step string } }
		check(json.Unmarshal(c.queryJSON("dkek status"), &status))
		return status.Rekey.Step == due
	})
}

// openDeal opens the first ceremony, which then waits for bob.
func (c *devCluster) openDeal() {
	c.nodectl("dkek", "rekey", "--before", c.at("before.backup"), "--reason", "sample", "--yes", "--no-wait")
}

func (c *devCluster) deal() {
	c.openDeal()
	c.bobApproves()
}

// rewrap also refills the first device, so that devices have different DKEKs.
func (c *devCluster) rewrap() {
	c.nodectl("dkek", "rekey", "--yes", "--no-wait")
	c.bobApproves()
	c.awaitStep("refill")
	c.withBob("device", "replace", "--node", "node-1", "--reason", "sample", "--wait")
}

// holdDrop leaves no device with the former DKEK. The leader would now drop the former wrapped keys at
// once, but it waits for the third node, which stops while its blank device is being filled.
func (c *devCluster) holdDrop() {
	c.onNode(3, "device", "wipe", "--node", "node-3", "--yes")
	c.nodectl("device", "replace", "--node", "node-3", "--reason", "sample")
	content, err := os.ReadFile(c.at("D/node-3/pid"))
	check(err)
	pid, err := strconv.Atoi(strings.TrimSpace(string(content)))
	check(err)
	check(syscall.Kill(pid, syscall.SIGTERM))
	await("the third node has stopped", func() bool { return syscall.Kill(pid, 0) != nil })
	c.bobApproves()
	c.withBob("device", "replace", "--node", "node-2", "--reason", "sample", "--wait")
}

// refill also makes a key that the former DKEK never wrapped.
func (c *devCluster) refill() {
	c.withBob("dkek", "rekey", "--without-escrow", "--yes")
	c.nodectl("key", "create", "released/newer", "--type", "ecdsa-p256")
	c.sign("newer")
}

func (c *devCluster) retire() {
	c.withBob("dkek", "reshare", "--retire", "--before", c.at("before.backup"),
		"--backup", c.at("after.backup"), "--yes")
}
