//go:build faults

package faults

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes die while their secrets change. At the end a node dies while it is restored without the
// others.
func TestCrashWithSecrets(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i, n := range c.Nodes {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	c.AwaitAgreement()
	c.run(t, secretRows())
}

func secretRows() []crashRow {
	reseal := func(point string, begun bool, then ...string) func(*testing.T, *crashes) {
		return func(_ *testing.T, c *crashes) { c.crashInReseal(point, begun, then...) }
	}
	rotation := func(point string, count int) func(*testing.T, *crashes) {
		return func(_ *testing.T, c *crashes) { c.crashInRotation(point, count) }
	}
	return []crashRow{
		{"26", reseal("before write reseal", false)},
		{"27 nothing anew", reseal("after write reseal", true)},
		{"27 the device anew", reseal("before write pins", true)},
		{"27 pins anew", reseal("after write pins", true)},
		{"27 releases anew", reseal("after write releases", true)},
		{"27 the share anew", func(t *testing.T, c *crashes) { c.crashInReseal("after write shares/"+c.holder().Shares()[0], true) }},
		{"27 but the identity", reseal("before write identity", true)},
		{"27 by halves", reseal("after write reseal", true, "after write pins", "before write identity", "after write identity")},
		{"27 again", resealAgain},
		{"28", reseal("before remove reseal", true)},
		{"29", rotation("next key written", 1)},
		{"29 proposed", rotation("appended MemberRotateKey", 1)},
		{"30", rotation("rotation committed", 1)},
		{"31", rotation("after write identity", 2)}, // the first write is of the next key, in addition to the present one
		{"33 with Raft running", crashOfTheSoleSurvivor},
	}
}

// crashInReseal reseals a node, which dies in it. If the reseal has begun, the former secret
// does not start the node any more, and the new one completes the reseal: at the first start,
// or at a later one if the node also dies at the points in then.
func (c *crashes) crashInReseal(point string, begun bool, then ...string) {
	c.T.Helper()
	n := c.follower()
	next := c.nextSeal()
	n.DieAt(point)
	if code, _, _ := c.Try(n, resealArgs(n, next)...); code == 0 {
		c.T.Error("it answered")
	}
	n.AwaitDeath()
	if n.HasFile("reseal") != begun {
		c.T.Errorf("the file reseal is there: %v", !begun)
	}
	if begun {
		n.Start()
		n.AwaitHealth(func(h api.Health) bool {
			return h.State == api.StateSealed && strings.Contains(h.Missing, "the supplied secret is not the new one")
		})
		n.Stop()
		if err := os.Rename(next, n.Seal); err != nil {
			c.T.Fatal(err)
		}
	}
	for _, point := range then {
		n.DieAt(point)
		n.Start()
		n.AwaitDeath()
		if !n.HasFile("reseal") {
			c.T.Errorf("the file reseal is gone %s", point)
		}
	}
	n.Restart()
	c.isSealedAnew(n)
}

// nextSeal writes another seal secret to a file, and returns its path.
func (c *crashes) nextSeal() string {
	c.T.Helper()
	key := secret.Random(secret.KeySize)
	defer key.Wipe()
	var err error
	key.With(func(b []byte) { err = secret.WriteFile(c.Path("next.seal"), b) })
	if err != nil {
		c.T.Fatal(err)
	}
	return c.Path("next.seal")
}

func resealArgs(n *proctest.Node, next string) []string {
	return []string{"device", "reseal", "--present", "file:" + n.Seal, "--new", "file:" + next}
}

// A reseal fails because a file cannot be written, and the node goes on. It then uses both
// secrets, refuses a third one, and accepts the same two again.
func resealAgain(t *testing.T, c *crashes) {
	n := c.follower()
	next := c.nextSeal()
	releases, away := n.File("releases"), n.Dir+"/releases"
	if err := errors.Join(os.Rename(releases, away), os.Mkdir(releases, 0o700)); err != nil {
		t.Fatal(err)
	}
	if code, _, said := c.Try(n, resealArgs(n, next)...); code == 0 || !strings.Contains(said, "reseal is only half done (repeat it") {
		t.Errorf("exit %d: %s", code, said)
	}
	if !n.HasFile("reseal") {
		t.Error("the file reseal is not there")
	}
	for name, public := range c.acked {
		c.AwaitSignature(n, name, public)
	}
	if code, _, said := c.Try(n, resealArgs(n, c.others(n)[0].Seal)...); code == 0 || !strings.Contains(said, "repeat that reseal first") {
		t.Errorf("a third secret: exit %d: %s", code, said)
	}
	if err := errors.Join(os.Remove(releases), os.Rename(away, releases)); err != nil {
		t.Fatal(err)
	}
	c.Nodectl(n, resealArgs(n, next)...)
	c.isSealedAnew(n)
	n.Stop()
	n.Start()
	n.AwaitHealth(func(h api.Health) bool { return h.State == api.StateSealed && h.Missing != "" }) // the former secret does not open it
	n.Stop()
	if err := os.Rename(next, n.Seal); err != nil {
		t.Fatal(err)
	}
	n.Restart()
	c.isSealedAnew(n)
}

// isSealedAnew checks that nothing is left of a reseal, and that the node has lost nothing.
func (c *crashes) isSealedAnew(n *proctest.Node) {
	c.T.Helper()
	if n.HasFile("reseal") {
		c.T.Error("the file reseal is left")
	}
	c.Eventually("its share is good", func(ctx context.Context) error {
		status, _, err := c.Client(n).Status(ctx)
		for _, h := range status.DKEK.Holders {
			if h.Name == n.Name && (h.Share == nil || !h.Share.OK) {
				err = fmt.Errorf("%+v", h.Share)
			}
		}
		return err
	})
	for name, public := range c.acked {
		c.AwaitSignature(n, name, public)
	}
}

// crashInRotation rotates a node's key. The node dies in it, but the rotation is completed.
// When the former key is gone, the next rotation may begin.
func (c *crashes) crashInRotation(point string, count int) {
	c.T.Helper()
	n := c.follower()
	old := c.fingerprint(n)
	n.SignalAt(count, syscall.SIGKILL, point)
	c.Eventually("the rotation begins", func(context.Context) error { // once every node knows the key before it
		code, _, said := c.Try(n, "cluster", "rotate-key")
		if strings.Contains(said, "must first reach every member") {
			return errors.New(said)
		}
		if code == 0 {
			c.T.Error("it answered")
		}
		return nil
	})
	n.AwaitDeath()
	n.Start()
	var next string
	c.Eventually("the others know another key", func(ctx context.Context) (err error) {
		if next, err = c.fingerprintNow(ctx, n); next == old {
			err = errors.New("not yet")
		}
		return err
	})
	c.refresh(n)
	n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	c.Eventually("the former key is gone", func(context.Context) error {
		if code, _, said := c.Try(n, "cluster", "rotate-key"); code != 0 {
			return fmt.Errorf("%s", said)
		}
		return nil
	})
	c.refresh(n)
	if again := c.fingerprint(n); again == old || again == next {
		c.T.Errorf("the keys were %s, %s, and now %s", old, next, again)
	}
}

// refresh waits until the cluster file has a node's new key, from the other nodes.
func (c *crashes) refresh(n *proctest.Node) {
	c.T.Helper()
	c.Eventually("the cluster file is fresh", func(context.Context) error {
		if code, _, said := c.Try(nil, "cluster", "refresh", at(c.others(n)...)); code != 0 {
			return errors.New(said)
		}
		return nil
	})
}

// fingerprint returns the fingerprint of a node's key that the others know.
func (c *crashes) fingerprint(n *proctest.Node) (known string) {
	c.T.Helper()
	c.Eventually("the others know it", func(ctx context.Context) (err error) {
		known, err = c.fingerprintNow(ctx, n)
		return err
	})
	return known
}

func (c *crashes) fingerprintNow(ctx context.Context, n *proctest.Node) (string, error) {
	status, _, err := c.Client(c.others(n)...).Status(ctx)
	for _, m := range status.Members {
		if m.Name == n.Name {
			return m.Fingerprint, err
		}
	}
	return "", errors.Join(err, fmt.Errorf("%s is no member", n.Name))
}

// Two of three nodes are lost, and the survivor dies during the restore. It is not held, so it must stop Raft first.
func crashOfTheSoleSurvivor(_ *testing.T, c *crashes) {
	r, last := c.newRestoring("--lost", "node-1,node-2", "--accept-loss"), c.Nodes[2]
	for _, n := range c.others(last) {
		n.Destroy()
	}
	c.Nodes = []*proctest.Node{last}
	last.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	for _, point := range []string{"after write restores", "restore checked", "restore recorded", "stores built"} {
		r.crashWithOldLog(point, last)
	}
	r.crashWithNewLog(last, "stores moved", "after write recovered")
	r.finish()
}
