//go:build rig

package rig

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// diskFull fills the disk with a node's data. A node that cannot write may end.
func (r *rig) diskFull(n *proctest.Node) func() {
	r.machines.stop(n)
	folder := r.machines.disk(n, true)
	r.machines.start(n)
	r.awaitNode(n)
	before := len(r.machines.said(n))
	r.Eventually(n.Name+" finds its disk full", func(context.Context) error {
		proctest.FillDisk(r.T, folder)
		if !bytes.Contains(r.machines.said(n)[before:], []byte(syscall.ENOSPC.Error())) {
			return errors.New("it has not said so")
		}
		return nil
	})
	return func() {
		proctest.MountDisk(r.T, folder)
		r.machines.stop(n)
		r.machines.disk(n, false)
		r.machines.start(n)
	}
}

// move gives a stopped node, or its replacement, an address that no member has had.
func (r *rig) move(n *proctest.Node, name string) {
	r.T.Helper()
	last := 20
	for _, address := range r.addresses {
		i, err := strconv.Atoi(address[strings.LastIndex(address, ".")+1:])
		if err != nil {
			r.T.Fatal(err)
		}
		last = max(last, i)
	}
	r.addresses[n] = fmt.Sprintf("10.74.0.%d", last+1)
	r.machines.sh(n, fmt.Sprintf("printf 'NAME=%s\nPEER=%s\n' >/beside/env && chown --reference=/beside /beside/env", name, r.addresses[n]), nil)
	r.machines.cut(n)
	r.machines.join(n, r.addresses[n])
}

func (r *rig) moved(n *proctest.Node) func() {
	r.machines.stop(n)
	r.move(n, n.Name)
	return func() { r.machines.start(n) }
}

// burntDown destroys a machine with its disk and its card. Another one replaces it, as
// docs/repair/repair-node.md describes.
func (r *rig) burntDown(n *proctest.Node) func() {
	r.machines.kill(n)
	r.machines.sh(n, "find /data -mindepth 1 -delete && cd /beside && find . -mindepth 1 -maxdepth 1 ! -name bin -exec rm -r {} +", nil)
	return func() {
		lost := n.Name
		name := fmt.Sprintf("%s-%d", site(n), r.rng.IntN(1<<20))
		r.move(n, name)
		r.machines.start(n)
		n.Name = name
		r.awaitSocket(n)
		file, err := os.Open(r.Path("cluster.json"))
		if err != nil {
			r.T.Fatal(err)
		}
		defer file.Close()
		r.machines.sh(n, "cat >/beside/cluster.json && chown --reference=/beside /beside/cluster.json", file)
		code := r.machines.at(n, "sh", "-c", "nodectl --addr unix:/beside/socket node prepare --cluster /beside/cluster.json 2>/beside/prepare.log")
		r.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "node", "replace", lost, "--with", strings.TrimSpace(code),
			"--reason", "burnt down", "--dir", r.T.TempDir(), "--yes", "--retries", "1")
		r.Eventually("the cluster file lacks it", func(context.Context) error { // the node that refresh asks may not know of the removal yet
			r.Nodectl(nil, "cluster", "refresh")
			if file, err := client.ReadClusterFile(r.Path("cluster.json")); err != nil || len(file.Fingerprints()) != len(r.Nodes) {
				return fmt.Errorf("%d members, %v", len(file.Fingerprints()), err)
			}
			return nil
		})
	}
}

// awaitSocket waits until a node answers on its machine, whether it is a member of the cluster
// or not.
func (r *rig) awaitSocket(n *proctest.Node) {
	r.T.Helper()
	r.machines.at(n, "sh", "-c", "until nodectl --addr unix:/beside/socket cluster status >/dev/null 2>&1; do sleep 0.2; done")
}

// awaitMembers waits until a restarted node knows the members again. It tells of its device before that, and
// refuses a ceremony.
func (r *rig) awaitMembers(n *proctest.Node) {
	r.T.Helper()
	r.Eventually(n.Name+" knows the members", func(ctx context.Context) error {
		status, _, err := r.Client(n).Status(ctx)
		if err == nil && (!status.Quorum || len(status.Members) != len(r.Nodes)) {
			err = fmt.Errorf("quorum %v, %d members", status.Quorum, len(status.Members))
		}
		return err
	})
}

func (r *rig) awaitDevice(n *proctest.Node, what string, is func(api.DeviceDetails) bool) {
	r.T.Helper()
	r.Eventually(what, func(ctx context.Context) error {
		var d api.DeviceDetails
		_, err := r.Client(n).Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d)
		if err == nil && !is(d) {
			err = fmt.Errorf("%+v, restored %+v", d, d.Restored)
		}
		return err
	})
}

// cardBurnt gives a node a blank card, which is filled from the others' shares.
func (r *rig) cardBurnt(n *proctest.Node) func() {
	r.machines.at(n, "card.sh", "burn")
	return func() {
		r.machines.stop(n)
		r.machines.start(n)
		r.awaitDevice(n, "the blank card is there", func(d api.DeviceDetails) bool { return d.State != "gone" })
		r.awaitMembers(n)
		began := time.Now()
		r.Nodectl(nil, "device", "replace", "--node", n.Name, "--reason", "burnt", "--wait")
		r.awaitDevice(n, "the card has every key", func(d api.DeviceDetails) bool {
			return d.Restored != nil && d.Restored.Total > 0 && d.Restored.Done >= d.Restored.Total
		})
		r.filled = max(r.filled, time.Since(began))
	}
}

// foreign starts a node with the data of another cluster, at this node's address and with its
// card. No peer accepts it, and it does the card no harm.
func (r *rig) foreign(n *proctest.Node) func() {
	r.machines.stop(n)
	r.machines.sh(n, `mkdir /beside/others
find /data -mindepth 1 -maxdepth 1 -exec mv {} /beside/others \;
PATH=/beside/bin:$PATH
cd /tmp
nodectl person new mallory --no-passphrase
nodectl run --dir /data --name mallory --listen 127.0.0.1:7400 --socket /tmp/socket --seal-source file:/beside/seal --device soft:/tmp/device &
until nodectl --addr unix:/tmp/socket cluster status >/dev/null 2>&1; do sleep 0.2; done
code=$(nodectl --addr unix:/tmp/socket node prepare --operator mallory.person)
nodectl --cluster cluster.json --key mallory.pem cluster setup "$code" mallory.person --no-escrow --yes
kill $!
wait $!
chown -R --reference=/beside /data`, nil)
	r.machines.start(n)
	r.awaitSocket(n)
	if status, _, err := r.NewClient(n).Status(r.T.Context()); err == nil {
		r.T.Errorf("%s has another cluster's data, and alice takes it for her cluster's: %+v", n.Name, status.Node)
	}
	return func() {
		r.machines.stop(n)
		r.machines.sh(n, `find /data -mindepth 1 -delete; find /beside/others -mindepth 1 -maxdepth 1 -exec mv {} /data \;; rmdir /beside/others`, nil)
		r.machines.start(n)
	}
}

// stolen copies the disks of one node fewer than the DKEK needs. Without the seal secrets,
// which are elsewhere, not even the nodes' own keys open. So the copies stay sealed: they
// cannot connect to members, release shares or decrypt.
func (r *rig) stolen(n *proctest.Node) func() {
	for _, victim := range []*proctest.Node{n, r.other(n)} {
		thief := r.T.TempDir()
		r.machines.stop(victim)
		disk := r.machines.sh(victim, "tar -c -C /data .", nil)
		r.machines.start(victim)
		order(r.T, bytes.NewReader(disk), "tar", "-x", "--no-same-owner", "-C", thief)
		if err := os.WriteFile(thief+".guess", bytes.Repeat([]byte{7}, 32), 0o600); err != nil {
			r.T.Fatal(err)
		}
		node := &proctest.Node{T: r.T, Name: victim.Name + " at the thief's", Program: r.next, Dir: thief, APIAddress: "unix:" + thief + ".socket"}
		node.Run("run", "--dir", thief, "--name", victim.Name, "--listen", proctest.FreeAddress(r.T), "--socket", thief+".socket",
			"--seal-source", "file:"+thief+".guess", "--device", "soft:"+thief+".device")
		node.AwaitHealth(func(h api.Health) bool {
			return h.State == api.StateSealed && strings.Contains(h.Missing, "cannot decrypt the node key")
		})
		node.Kill()
	}
	return nil
}
