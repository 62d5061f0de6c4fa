//go:build faults

package faults

import (
	"context"
	"crypto/sha256"
	"errors"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
)

// enters calls enter once the node knows of the approval that it needs. The node may die of it,
// also before it has answered.
func (c *crashes) enters(n *proctest.Node, route string, answer any, s *secret.Bytes) {
	c.T.Helper()
	c.Eventually(n.Name+" takes it", func(ctx context.Context) error {
		err := n.Enter(ctx, route, answer, s)
		var said *api.Error
		if !errors.As(err, &said) {
			return nil
		}
		if said.Code != api.CodeWrongState && said.Code != api.CodeNotFound {
			c.T.Fatalf("%s: %v", n.Name, err)
		}
		return err
	})
}

// crashInExport makes an export by two holders. One of them dies before it has written its
// file.
func (c *crashes) crashInExport(point string) {
	c.T.Helper()
	c.inForce()
	victim := c.follower()
	other := c.others(victim)[0]
	victim.DieAt(point)
	id := c.open("dkek", "export", "--no-wait", "--holder", victim.Name, "--holder", other.Name, at(c.others(victim)...))
	c.diesWriting(victim, func(ctx context.Context) error {
		return c.exported(ctx, victim, secret.Random(keyblob.ShareKeySize), new([]byte))
	})
	var shares []*dkek.Secret
	for _, n := range []*proctest.Node{victim, other} {
		key, file := secret.Random(keyblob.ShareKeySize), []byte{}
		c.Eventually(n.Name+" has its file", func(ctx context.Context) error { return c.exported(ctx, n, key, &file) })
		share, err := keyblob.OpenShareWith(key, file)
		if err != nil {
			c.T.Fatal(err)
		}
		shares = append(shares, share)
	}
	c.ends(id, "success")
	if whole, err := dkek.CombineXORShares(shares); err != nil || dkek.KCVOf(whole).String() != c.status().DKEK.KCV {
		c.T.Errorf("the files are not the DKEK: %v", err)
	}
	if count := c.audit(other, "share.release", id); count != 2 {
		c.T.Errorf("%d releases are recorded", count)
	}
	if count := c.audit(other, "file.written", id); count != 2 {
		c.T.Errorf("%d files are recorded", count)
	}
}

// diesWriting calls write until the node has died of it, and restarts the node.
func (c *crashes) diesWriting(victim *proctest.Node, write func(ctx context.Context) error) {
	c.T.Helper()
	c.Eventually("it dies", func(ctx context.Context) error {
		if write(ctx) == nil {
			c.T.Fatal("the file is there")
		}
		select {
		case <-victim.Exited:
			return nil
		default:
			return errors.New("it lives")
		}
	})
	victim.AwaitDeath()
	victim.Restart()
}

// exported makes a node write its file, and records it.
func (c *crashes) exported(ctx context.Context, n *proctest.Node, key *secret.Bytes, file *[]byte) error {
	var made api.ShareFile
	if err := n.Enter(ctx, api.SecretShareKey, &made, key); err != nil {
		return err
	}
	*file = made.File
	hash := sha256.Sum256(made.File)
	socket := n.SocketClient()
	defer socket.Close()
	_, err := socket.Do(ctx, api.DKEKWritten, api.WrittenRequest{Ceremony: made.Ceremony, SHA256: hash[:]}, nil)
	return err
}
