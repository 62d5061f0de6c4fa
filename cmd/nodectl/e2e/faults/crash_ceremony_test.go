//go:build faults

package faults

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Nodes die in every step of ceremonies.
func TestCrashInCeremonies(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	c.run(t, ceremonyRows())
}

// The order of ceremonyRows matters: rows 4 and 3 need a dealer that will not be a holder, and
// leave it without a share. Each reshare serves some row.
func ceremonyRows() []crashRow {
	return []crashRow{
		{"2", crashOfTheOpener},
		{"4", func(t *testing.T, c *crashes) { c.crashOfADealer("dealing recorded", "lost") }},
		{"3", func(t *testing.T, c *crashes) { c.crashOfADealer("dealt", "success") }},
		{"7", func(t *testing.T, c *crashes) { c.crashOfARecipient("some sub-shares", 1) }},
		{"8", func(t *testing.T, c *crashes) { c.crashOfARecipient("bundle written", 2) }},
		{"9", func(t *testing.T, c *crashes) { c.crashOfARecipient("acknowledged", 2) }},
		{"13", crashBeforeReportsAreChecked},
		{"14", crashBeforeErasing},
		{"15", crashAfterErasing},
		{"12 reshare", crashOfTheLeaderBeforeClose},
		{"5", func(t *testing.T, c *crashes) { c.crashOfAHolder("release committed", false) }},
		{"6", func(t *testing.T, c *crashes) { c.crashOfAHolder("release recorded", true) }},
		{"10", crashWithSharesMissing},
		{"11 provision", crashWithDeviceFilled},
		{"12 provision", crashAfterProof},
		{"23", crashBeforePins},
		{"37", func(t *testing.T, c *crashes) { c.crashInExport("release committed") }},
		{"38", func(t *testing.T, c *crashes) { c.crashInExport("release recorded") }},
		{"39", func(t *testing.T, c *crashes) { c.crashInExport("file written") }},
		{"39a", func(t *testing.T, c *crashes) { c.crashInEscrow("dealt", true, "success") }},
		{"39b", func(t *testing.T, c *crashes) { c.crashInEscrow("dealing recorded", true, "lost") }},
		{"39c", func(t *testing.T, c *crashes) { c.crashInEscrow("release committed", true, "lost") }},
		{"39d", func(t *testing.T, c *crashes) { c.crashInEscrow("release recorded", true, "lost") }},
		{"39e", func(t *testing.T, c *crashes) { c.crashInEscrow("part fetched", false, "success") }},
		{"39f", func(t *testing.T, c *crashes) { c.crashInEscrow("file written", false, "success") }},
	}
}

func crashOfTheOpener(t *testing.T, c *crashes) {
	opener := c.follower()
	alive := c.others(opener)
	opener.DieAt("opened")
	_, err := c.Client(opener).Do(t.Context(), api.DKEKDrill, api.DrillRequest{Node: alive[0].Name}, nil)
	if err == nil {
		t.Error("it answered")
	}
	opener.AwaitDeath()
	var list api.Ceremonies
	if _, err := c.Client(alive...).Do(t.Context(), api.CeremonyList, api.CeremonyListQuery{Open: true}, &list); err != nil || len(list.Ceremonies) != 1 {
		t.Fatalf("open ceremonies: %+v, %v", list.Ceremonies, err)
	}
	c.Nodectl(nil, "approve", list.Ceremonies[0].ID, "--yes", at(alive...))
	c.ends(list.Ceremonies[0].ID, "success") // without the victim
	opener.Restart()
}

// openReshare opens and approves a reshare to holders through one of the nodes via, and returns its ID.
func (c *crashes) openReshare(holders, via []*proctest.Node) string {
	c.T.Helper()
	c.Leader() // the node that was killed last may have led
	args := []string{"reshare", "--no-wait", "--reason", "a row of the table", at(via...)}
	for _, n := range holders {
		args = append(args, "--holder", n.Name)
	}
	return strings.TrimSpace(c.Route(nil, args...))
}

// crashOfADealer reshares to all members except one dealer, which dies. The dealers are the
// first holders by their IDs.
func (c *crashes) crashOfADealer(point, outcome string) {
	c.T.Helper()
	victim := slices.MinFunc(c.Nodes, func(a, b *proctest.Node) int { return strings.Compare(c.idOf(a), c.idOf(b)) })
	stay := c.others(victim)
	victim.DieAt(point)
	id := c.openReshare(stay, stay)
	victim.AwaitDeath()
	victim.Restart()
	c.ends(id, outcome)
	if count := c.audit(victim, "dealing", id, c.idOf(victim)); count != 1 {
		c.T.Errorf("%d dealings of %s are recorded", count, victim.Name)
	}
	c.inForce()
}

// inForce waits until every holder of the sharing in force has its share, and its own check has
// found the share good. No node may have other shares, except those that it keeps because it
// has reported on them.
func (c *crashes) inForce() (share string) {
	c.T.Helper()
	clients := map[*proctest.Node]*client.Client{} // reused: a node accepts only so many connections of one caller
	for _, n := range c.Nodes {
		clients[n] = c.Client(n)
	}
	c.Eventually("every holder has its share and no other", func(ctx context.Context) error {
		share = "" // an earlier result may be of the epoch before
		for _, n := range c.Nodes {
			status, _, err := clients[n].Status(ctx)
			if err != nil {
				return err
			}
			kept := keptShares(n, status.DKEK.Epoch)
			held := slices.DeleteFunc(n.Shares(), func(name string) bool { return slices.Contains(kept, name) })
			holder := slices.ContainsFunc(status.DKEK.Holders, func(h api.ShareHolder) bool { return h.Name == n.Name })
			if !holder && len(held) == 0 {
				continue
			}
			if !holder || len(held) != 1 || !strings.HasPrefix(held[0], fmt.Sprintf("%d-", status.DKEK.Epoch)) || share != "" && share != held[0] {
				return fmt.Errorf("%s, holder %v, has %v in epoch %d", n.Name, holder, held, status.DKEK.Epoch)
			}
			share = held[0]
			for _, h := range status.DKEK.Holders {
				if h.Share == nil || !h.Share.OK || h.Share.Epoch != status.DKEK.Epoch {
					return fmt.Errorf("the share of %s: %+v", h.Name, h.Share)
				}
			}
		}
		return nil
	})
	return share
}

// crashOfARecipient reshares to all members, and an old holder's death ends the reshare. The
// holder dies with this many shares on its disk, of which the one in force is left.
func (c *crashes) crashOfARecipient(point string, shares int) {
	c.T.Helper()
	before := c.inForce()
	victim := c.holder()
	victim.DieAt(point)
	id := c.openReshare(c.Nodes, c.others(victim))
	victim.AwaitDeath()
	if held := victim.Shares(); len(held) != shares || !slices.Contains(held, before) {
		c.T.Errorf("it died with the shares %v, and %s was in force", held, before)
	}
	victim.Restart()
	c.ends(id, "lost")
	after := c.inForce()
	if after != before {
		c.T.Errorf("share %s was in force, and now %s is", before, after)
	}
	if epoch := epochOf(after); slices.ContainsFunc(c.Nodes, func(n *proctest.Node) bool { return len(keptShares(n, epoch)) > 0 }) {
		c.ends(c.openReshare(c.Nodes, c.Nodes), "success") // after which every former share is erased
		c.inForce()
	}
}

// keptShares returns the shares on which the node has reported, and which are newer than the sharing
// in force. The node keeps them until a later sharing is proven.
func keptShares(n *proctest.Node, epoch uint64) (kept []string) {
	reported := strings.Fields(string(n.Content("reported")))
	for _, name := range n.Shares() {
		if epochOf(name) > epoch && slices.Contains(reported, name) {
			kept = append(kept, name)
		}
	}
	return kept
}

func epochOf(share string) (epoch uint64) {
	fmt.Sscanf(share, "%d-", &epoch)
	return epoch
}

// holder returns a node that holds a share.
func (c *crashes) holder() *proctest.Node {
	return c.Nodes[slices.IndexFunc(c.Nodes, func(n *proctest.Node) bool { return len(n.Shares()) > 0 })]
}

// reshare reshares to all members. A holder dies at a point while it erases its old share.
// reshare returns the names of both shares.
func (c *crashes) reshare(victim *proctest.Node, point func(old string) string) (old, fresh string) {
	c.T.Helper()
	old = c.inForce()
	victim.DieAt(point(old))
	id := c.openReshare(c.Nodes, c.others(victim))
	victim.AwaitDeath()
	c.ends(id, "success")
	fresh = awaitNewShare(c.others(victim)[0], old)
	return old, fresh
}

// awaitNewShare waits for a share of the node other than old, and returns it.
func awaitNewShare(n *proctest.Node, old string) (fresh string) {
	n.T.Helper()
	proctest.Eventually(n.T, n.Name+" has a new share", func(context.Context) error {
		for _, name := range n.Shares() {
			if name != old {
				fresh = name
				return nil
			}
		}
		return fmt.Errorf("%v", n.Shares())
	})
	return fresh
}

func crashBeforeReportsAreChecked(t *testing.T, c *crashes) {
	c.crashWhileErasing(func(string) string { return "applied CeremonyClose" }, true, false)
}

func crashBeforeErasing(t *testing.T, c *crashes) {
	c.crashWhileErasing(func(string) string { return "proof written" }, true, true)
}

func crashAfterErasing(t *testing.T, c *crashes) {
	c.crashWhileErasing(func(old string) string { return "after remove shares/" + old }, false, true)
}

// crashWhileErasing checks that the victim dies with or without its old share, and with or
// without the proof of the new sharing, and that it goes on from there.
func (c *crashes) crashWhileErasing(point func(old string) string, hasOld, hasProof bool) {
	c.T.Helper()
	victim := c.holder()
	witness := c.others(victim)[0]
	id := c.idOf(victim)
	old, fresh := c.reshare(victim, point)
	held := victim.Shares()
	if slices.Contains(held, old) != hasOld || !slices.Contains(held, fresh) || victim.HasFile("proofs/"+fresh) != hasProof {
		c.T.Errorf("it died with the shares %v and the proof of %s: %v", held, fresh, victim.HasFile("proofs/"+fresh))
	}
	before := c.audit(witness, "share.erase", id)
	victim.Start()
	if now := c.inForce(); now != fresh || !victim.HasFile("proofs/"+fresh) {
		c.T.Errorf("share %s is in force, want %s with its proof", now, fresh)
	}
	c.Eventually("the cluster knows that the old share is gone", func(context.Context) error {
		if after := c.audit(witness, "share.erase", id); after <= before {
			return fmt.Errorf("%d records, were %d", after, before)
		}
		return nil
	})
}

// All reports are in the log, but only the leader's log has the close.
func crashOfTheLeaderBeforeClose(t *testing.T, c *crashes) {
	old := c.inForce()
	victim := c.Leader()
	others := c.others(victim)
	victim.DieAt("appended CeremonyClose")
	id := c.openReshare(c.Nodes, others)
	victim.AwaitDeath()
	if held := victim.Shares(); !slices.Contains(held, old) || len(held) != 2 {
		t.Errorf("it died with the shares %v, and %s was in force", held, old)
	}
	c.ends(id, "success") // without the victim
	fresh := awaitNewShare(others[0], old)
	victim.Restart()
	if now := c.inForce(); now != fresh {
		t.Errorf("share %s is in force, want %s", now, fresh)
	}
	if count := c.audit(victim, "ceremony.close", id); count != 1 {
		t.Errorf("it is closed %d times", count)
	}
}

// idOf returns the node's ID.
func (c *crashes) idOf(n *proctest.Node) string {
	c.T.Helper()
	for _, m := range c.status().Members {
		if m.Name == n.Name {
			return m.ID
		}
	}
	c.T.Fatalf("%s is no member", n.Name)
	return ""
}

// crashOfAHolder runs a drill in which only one other holder takes part. That holder dies, with
// or without a note of its release.
func (c *crashes) crashOfAHolder(point string, noted bool) {
	c.T.Helper()
	target := c.Leader()
	victim, away := c.others(target)[0], c.others(target)[1]
	holder := c.idOf(victim)
	away.Kill()
	before := victim.Content("releases")
	victim.DieAt(point)
	id := c.open("dkek", "drill", "--no-wait", "--node", target.Name, at(target))
	victim.AwaitDeath()
	died := victim.Content("releases")
	if bytes.Equal(before, died) == noted {
		c.T.Errorf("the file of releases had %d bytes and has %d", len(before), len(died))
	}
	victim.Start()
	c.ends(id, "success")
	if after := victim.Content("releases"); len(after) <= len(before) || noted && !bytes.Equal(after, died) {
		c.T.Errorf("the file of releases had %d bytes, then %d, and has %d", len(before), len(died), len(after))
	}
	if count := c.audit(target, "share.release", id, holder); count != 1 {
		c.T.Errorf("%d releases are recorded", count)
	}
	away.Restart()
	for _, warning := range c.status(victim).Warnings {
		if strings.Contains(warning, id) { // there may be warnings from other rows
			c.T.Errorf("%s warns: %s", victim.Name, warning)
		}
	}
}

// blankDevice replaces a node's device with a new one.
func (c *crashes) blankDevice(n *proctest.Node) {
	c.T.Helper()
	n.Kill()
	paths, err := filepath.Glob(n.DevicePath() + "*")
	if err != nil || len(paths) == 0 {
		c.T.Fatalf("%v, %v", paths, err)
	}
	for _, path := range paths {
		if err := os.Remove(path); err != nil {
			c.T.Fatal(err)
		}
	}
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
	c.Eventually("the blank device is known", func(ctx context.Context) error {
		status, _, err := c.Client(c.others(n)...).Status(ctx)
		for _, d := range status.Devices {
			if d.Name == n.Name && d.State == "blank" {
				return err
			}
		}
		return errors.Join(err, fmt.Errorf("%+v", status.Devices))
	})
}

// provision fills a node's device. The node dies while that happens.
func (c *crashes) provision(n *proctest.Node, point string) (id string) {
	c.T.Helper()
	n.DieAt(point)
	id = c.open("device", "replace", "--no-wait", "--node", n.Name, at(c.others(n)...))
	n.AwaitDeath()
	return id
}

func crashWithSharesMissing(t *testing.T, c *crashes) {
	victim := c.Nodes[2]
	c.blankDevice(victim)
	id := c.provision(victim, "device initialised")
	if status := deviceDKEK(victim); status.Shares != 2 || status.Missing != 2 {
		t.Errorf("the device: %+v", status)
	}
	victim.Start()
	c.ends(id, "lost")
}

// The test begins with the device that row 10 has left.
func crashWithDeviceFilled(t *testing.T, c *crashes) {
	victim := c.Nodes[2]
	id := c.provision(victim, "device ready")
	if status := deviceDKEK(victim); status.Missing != 0 || fmt.Sprintf("%X", status.KCV[:]) != c.status(c.Nodes[0]).DKEK.KCV {
		t.Errorf("the device: %+v", status)
	}
	released := c.audit(c.Nodes[0], "share.release", id)
	victim.Restart()
	c.ends(id, "success")
	if now := c.audit(c.Nodes[0], "share.release", id); now != released || now == 0 {
		t.Errorf("%d releases before it died, %d after", released, now)
	}
}

func crashAfterProof(t *testing.T, c *crashes) {
	victim := c.Nodes[2]
	c.blankDevice(victim)
	id := c.provision(victim, "proof committed")
	if count := c.audit(c.Nodes[0], "ceremony.close", id); count != 0 {
		t.Error("it is closed already")
	}
	victim.Restart()
	c.ends(id, "success")
}

func crashBeforePins(t *testing.T, c *crashes) {
	victim := c.follower()
	pins := victim.Content("pins")
	c.Nodectl(nil, "person", "new", "bob", "--dir", c.Dir, "--no-passphrase")
	victim.DieAt("applied CeremonyApprove")
	id := c.open("operator", "add", "--no-wait", c.Path("bob.person"), at(c.others(victim)...))
	victim.AwaitDeath()
	c.ends(id, "success")
	if !bytes.Equal(pins, victim.Content("pins")) {
		t.Error("it died too late")
	}
	victim.Restart()
	c.Eventually("every node believes the new set", func(ctx context.Context) error {
		for _, n := range c.Nodes {
			var set api.OperatorSet
			if _, err := c.Client(n).Do(ctx, api.OperatorList, nil, &set); err != nil || set.Number != 2 || len(set.Operators) != 2 {
				return fmt.Errorf("%s: %+v, %v", n.Name, set, err)
			}
		}
		return nil
	})
	c.Nodectl(nil, "cluster", "refresh")
	c.ends(c.open("dkek", "drill", "--no-wait", "--node", victim.Name), "success")
	if bytes.Equal(pins, victim.Content("pins")) {
		t.Error("the pins are those of before")
	}
}
