//go:build faults

package faults

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/x509"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes die while keys are made, lost and restored.
func TestCrashWithKeys(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 3))
	for i := range 12 {
		c.create(c.Nodes[i%3], fmt.Sprintf("key/%d", i), byte(i+1))
	}
	c.run(t, keyRows())
}

func keyRows() []crashRow {
	return []crashRow{
		{"17", crashAfterGenerate},
		{"17a", crashAndAnotherNodeIsAsked},
		{"17b", crashInAnImport},
		{"18 leader", crashWithTheOnlyCopyOfAProposal},
		{"18 follower", crashWhileOthersCommit},
		{"19", crashBeforeTheAcknowledgement},
		{"20", crashBetweenAbortAndDeletion},
		{"21", crashBetweenDestroyAndDeletion},
		{"16", crashInARestore},
		{"36", crashBeforeAnExportIsAnswered},
	}
}

// The device that is smaller than the set of keys has a cluster of its own, because AwaitAgreement
// checks that every key is in every device.
func TestCrashWithASmallDevice(t *testing.T) {
	t.Parallel()
	c := newCrashes(proctest.StartCluster(t, 1))
	n := c.Nodes[0]
	n.Stop()
	n.Reconfigure("soft:"+n.DevicePath(), "soft:"+n.DevicePath()+"?slots=4")
	n.Restart()
	for _, row := range smallDeviceRows() {
		t.Run(row.name, func(t *testing.T) {
			c.toldTo(t)
			defer c.logs(t)
			row.test(t, c)
		})
	}
}

func smallDeviceRows() []crashRow { return []crashRow{{"22", crashBetweenEvictionAndLoad}} }

// dying kills a node at a point in the creation of a key, which it must not acknowledge. It
// checks that the device then holds one object more than there were keys.
func (c *crashes) dying(n *proctest.Node, point, name string, id byte) {
	c.T.Helper()
	before := len(c.AwaitAgreement())
	n.DieAt(point)
	if err := c.tryCreate(c.T.Context(), n, name, id); err == nil {
		c.T.Error("a key was acknowledged")
	}
	n.AwaitDeath()
	if objects := n.Objects(); len(objects) != before+1 {
		c.T.Errorf("%d objects, where there are %d keys", len(objects), before)
	}
}

// thereIs checks that a key exists or not in every node's state, and that the devices agree.
func (c *crashes) thereIs(name string, is bool) {
	c.T.Helper()
	if _, ok := c.AwaitAgreement()[name+"@1"]; ok != is {
		c.T.Errorf("key %s is there: %v", name, ok)
	}
}

func crashAfterGenerate(t *testing.T, c *crashes) {
	n := c.Nodes[1]
	c.dying(n, "after Generate", "generated", 17)
	n.Restart()
	c.thereIs("generated", false)
	if count := c.audit(n, "key.abort", requestText(17)); count != 1 {
		t.Errorf("%d aborts", count)
	}
	c.create(n, "generated", 18) // the name is free again
}

func crashAndAnotherNodeIsAsked(t *testing.T, c *crashes) {
	n, other := c.Nodes[1], c.Nodes[2]
	c.dying(n, "after Generate", "elsewhere", 19)
	orphan := newestObject(t, n)
	c.create(other, "elsewhere", 19)
	n.Restart()
	c.thereIs("elsewhere", true)
	n.Stop()
	if slices.ContainsFunc(n.Objects(), func(o hsm.Object) bool { return bytes.Equal(o.Tag, orphan.Tag) }) {
		t.Error("the object that lost is there")
	}
	n.Restart()
}

// crashInAnImport imports a key from a file. The file still exists after the crash, so the key
// is not lost with the object.
func crashInAnImport(t *testing.T, c *crashes) {
	n := c.follower()
	n.Stop()
	var public crypto.PublicKey
	blob := proctest.QueryDevice(n, func(device hsm.Device) ([]byte, error) {
		const slot = 9000
		object, err := device.Generate(t.Context(), slot, hsm.ECDSAP256, hsm.Attributes{})
		if err != nil {
			return nil, err
		}
		public = object.Public
		blob, err := device.Wrap(t.Context(), slot, "")
		return blob, errors.Join(err, device.Delete(t.Context(), slot))
	})
	n.Restart()
	before := len(c.AwaitAgreement())
	spec := api.KeyImportRequest{Name: "imported", File: blob, Type: "ecdsa-p256"}
	n.DieAt("after Unwrap")
	if _, err := c.Client(n).ImportKey(withID(t.Context(), 40), spec); err == nil {
		t.Error("an import was acknowledged")
	}
	n.AwaitDeath()
	if objects := n.Objects(); len(objects) != before+1 {
		t.Errorf("%d objects, where there are %d keys", len(objects), before)
	}
	n.Restart()
	c.thereIs("imported", false)
	if count := c.audit(n, "key.abort", requestText(40)); count != 1 {
		t.Errorf("%d aborts", count)
	}
	key, err := c.Client(n).ImportKey(withID(t.Context(), 41), spec)
	if err != nil {
		t.Fatal(err)
	}
	if der, err := x509.MarshalPKIXPublicKey(public); err != nil || !bytes.Equal(key.Versions[0].Public, der) {
		t.Errorf("another key was imported: %v", err)
	}
	c.thereIs("imported", true)
}

// The file is fetched again, and the second fetch is recorded like the first.
func crashBeforeAnExportIsAnswered(t *testing.T, c *crashes) {
	n := c.follower()
	path := filepath.Join(t.TempDir(), "wrapped.key")
	id := c.open("key", "export", "key/1", "--no-wait", "--out", path)
	n.DieAt("export committed")
	if _, err := c.Client(n).ExportKey(t.Context(), id); err == nil {
		t.Error("a file was handed out")
	}
	n.AwaitDeath()
	n.Restart()
	c.Eventually("it is fetched again", func(ctx context.Context) error {
		_, err := c.Client(n).ExportKey(ctx, id)
		return err
	})
	if count := c.audit(n, "key.export", "key/1@1"); count < 2 {
		t.Errorf("%d audit records", count)
	}
}

// newestObject returns the object that the device took last: its tag has the highest index.
func newestObject(t *testing.T, n *proctest.Node) hsm.Object {
	t.Helper()
	objects := n.Objects()
	return slices.MaxFunc(objects, func(a, b hsm.Object) int { return bytes.Compare(a.Tag[len(a.Tag)-8:], b.Tag[len(b.Tag)-8:]) })
}

// Only the leader's log has the proposal, and the other nodes go on without it.
func crashWithTheOnlyCopyOfAProposal(t *testing.T, c *crashes) {
	n := c.Leader()
	c.dying(n, "appended KeyCreate", "alone", 20)
	c.Eventually("the others have a leader", func(ctx context.Context) error {
		status, _, err := c.Client(c.others(n)...).Status(ctx)
		if err == nil && !status.Quorum {
			err = errors.New("no quorum")
		}
		return err
	})
	c.create(c.others(n)[0], "meanwhile", 21)
	n.Restart()
	c.thereIs("alone", false)
}

// A follower dies with the proposal in its log, and the others commit it.
func crashWhileOthersCommit(t *testing.T, c *crashes) {
	n := c.follower()
	c.dying(n, "appended KeyCreate", "proposed", 22)
	first := c.publicOf("proposed", c.others(n)...)
	n.Restart()
	c.thereIs("proposed", true)
	c.create(n, "proposed", 22)
	if !bytes.Equal(c.publicOf("proposed", n), first) {
		t.Error("the retry made another key")
	}
}

func crashBeforeTheAcknowledgement(t *testing.T, c *crashes) {
	n := c.follower()
	c.dying(n, "applied KeyCreate", "committed", 23)
	first := c.publicOf("committed", c.others(n)...)
	n.Restart()
	c.create(n, "committed", 23)
	if !bytes.Equal(c.publicOf("committed", n), first) {
		t.Error("the retry made another key")
	}
	c.thereIs("committed", true)
}

// publicOf waits until one of these nodes knows a key, and returns the public key.
func (c *crashes) publicOf(name string, nodes ...*proctest.Node) (public []byte) {
	c.T.Helper()
	c.Eventually("there is "+name, func(ctx context.Context) error {
		var key api.PublicKey
		_, err := c.Client(nodes...).Do(ctx, api.KeyPublic, api.KeyQuery{Key: name}, &key)
		public = key.Public
		return err
	})
	return public
}

func crashBetweenAbortAndDeletion(t *testing.T, c *crashes) {
	n := c.Nodes[1]
	keys := len(c.AwaitAgreement())
	c.dying(n, "after Generate", "aborted", 24)
	n.DieAt("applied Abort")
	n.Start()
	n.AwaitDeath()
	if objects := n.Objects(); len(objects) != keys+1 {
		t.Errorf("%d objects, where there are %d keys", len(objects), keys)
	}
	n.Restart()
	c.thereIs("aborted", false)
	if count := c.audit(n, "key.abort", requestText(24)); count != 1 {
		t.Errorf("%d aborts", count)
	}
}

func crashBetweenDestroyAndDeletion(t *testing.T, c *crashes) {
	n := c.follower()
	c.create(n, "destroyed", 25)
	keys := len(c.AwaitAgreement())
	delete(c.acked, "destroyed")
	n.DieAt("applied Destroy")
	c.Nodectl(nil, "key", "delete", "destroyed", "--after", "1s", "--yes", at(c.others(n)...))
	n.AwaitDeath()
	if objects := n.Objects(); len(objects) != keys {
		t.Errorf("%d objects, where there were %d keys", len(objects), keys)
	}
	n.Restart()
	c.Eventually("every device has confirmed", func(ctx context.Context) error {
		for _, other := range c.Nodes {
			var key api.Key
			_, err := c.Client(other).Do(ctx, api.KeyShow, api.KeyQuery{Key: "destroyed"}, &key)
			if err != nil || key.Versions[0].State != api.VersionDestroyed {
				return fmt.Errorf("%s: %+v, %v", other.Name, key.Versions, err)
			}
		}
		return nil
	})
	c.thereIs("destroyed", false)
}

// Keys that were restored before the node died are not unwrapped again.
func crashInARestore(t *testing.T, c *crashes) {
	n := c.Nodes[2]
	keys := len(c.AwaitAgreement())
	c.blankDevice(n)
	n.SignalAt(keys/2, syscall.SIGKILL, "after Unwrap")
	id := c.open("device", "replace", "--no-wait", "--node", n.Name, at(c.others(n)...))
	n.AwaitDeath()
	back := n.Objects()
	if len(back) == 0 || len(back) >= keys {
		t.Errorf("%d of %d keys were back", len(back), keys)
	}
	n.Restart()
	c.ends(id, "success")
	c.AwaitAgreement()
	n.Stop()
	after := n.Objects()
	for _, o := range back {
		// An interrupted load leaves two objects of a key, and one of them is removed.
		stays := func(b hsm.Object) bool {
			return b.Label == o.Label && slices.ContainsFunc(after, func(a hsm.Object) bool { return a.Slot == b.Slot && bytes.Equal(a.Tag, b.Tag) })
		}
		if !slices.ContainsFunc(back, stays) {
			t.Errorf("%s was made anew\n%s\n%s", o.Label, describe(back), describe(after))
		}
	}
	n.Restart()
}

// describe returns the slots, labels and tags of objects.
func describe(objects []hsm.Object) string {
	var text strings.Builder
	for _, o := range objects {
		fmt.Fprintf(&text, "%d %s %x\n", o.Slot, o.Label, o.Tag)
	}
	return text.String()
}

// requestText returns the request ID that is made of id, as records show it.
func requestText(id byte) string { return fmt.Sprintf("%02x", id) + strings.Repeat("00", 15) }

func crashBetweenEvictionAndLoad(t *testing.T, c *crashes) {
	const keys = 7
	n := c.Nodes[0]
	for i := range keys {
		c.create(n, fmt.Sprintf("key/%d", i), byte(i+1))
	}
	n.DieAt("after Delete")
	from := c.Client(n)
	cut := ""
	for i := 0; i < keys && cut == ""; i++ {
		var answer api.SignResponse
		name := fmt.Sprintf("key/%d", i)
		if _, err := from.Do(t.Context(), api.KeySign, api.SignRequest{Key: name, Inputs: [][]byte{make([]byte, 32)}, Hash: api.SHA256}, &answer); err != nil {
			cut = name
		}
	}
	n.AwaitDeath()
	objects := n.Objects()
	if len(objects) >= 4 {
		t.Errorf("%d objects in 4 slots: nothing was evicted", len(objects))
	}
	if slices.ContainsFunc(objects, func(o hsm.Object) bool { return c.acked[cut].(*ecdsa.PublicKey).Equal(o.Public) }) {
		t.Errorf("%s was cut off, and is in the device:\n%s", cut, describe(objects))
	}
	n.Restart()
	c.AwaitSignature(n, cut, c.acked[cut])
	for name, public := range c.acked {
		c.AwaitSignature(n, name, public)
	}
}
