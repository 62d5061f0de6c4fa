package proctest

import (
	"bytes"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// MustFail runs a command as alice that must fail with this exit code, and returns its error
// output.
func (p *Cluster) MustFail(code int, args ...string) string {
	p.T.Helper()
	got, out, said := p.Try(nil, args...)
	if got != code {
		p.T.Fatalf("nodectl %s: exit %d, want %d\n%s%s", strings.Join(args, " "), got, code, out, said)
	}
	return said
}

// Leader is the node that leads now.
func (p *Cluster) Leader() (leader *Node) {
	p.T.Helper()
	c := p.Client()
	p.Eventually("there is a leader", func(ctx context.Context) error {
		status, _, err := c.Status(ctx)
		for _, m := range status.Members {
			for _, n := range p.Nodes {
				if m.Leader && m.Name == n.Name {
					leader = n
				}
			}
		}
		if leader == nil {
			return errors.Join(err, errors.New("nobody leads"))
		}
		return nil
	})
	return leader
}

// AwaitSignature signs with a key at a node, and verifies the signature with the public key.
func (p *Cluster) AwaitSignature(n *Node, name string, public crypto.PublicKey) {
	p.T.Helper()
	p.Eventually(name+" signs", func(ctx context.Context) error {
		key, err := p.Client(n).Key(ctx, name)
		if err != nil {
			return err
		}
		digest := sha256.Sum256([]byte(name))
		signature, err := key.Sign(rand.Reader, digest[:], crypto.SHA256)
		if err != nil {
			return err
		}
		return devcmd.VerifyWithLibrary(public, digest[:], signature)
	})
}

// CreateKey makes a key, and returns its public key.
func (p *Cluster) CreateKey(name string) crypto.PublicKey {
	p.T.Helper()
	p.Nodectl(nil, "key", "create", name, "--type", "ecdsa-p256")
	key, err := p.Client().Key(p.T.Context(), name)
	if err != nil {
		p.T.Fatal(err)
	}
	return key.Public()
}

// Restore runs cluster restore --yes as alice, who must be able to approve it alone, and returns its messages. It uses
// the escrow files in her directory, and writes the new backup there.
func (p *Cluster) Restore(args ...string) string {
	p.T.Helper()
	code, out, messages := p.Try(nil, p.RestoreArgs(append([]string{"--yes"}, args...)...)...)
	if code != 0 {
		p.T.Fatalf("nodectl cluster restore %s: exit %d\n%s%s", strings.Join(args, " "), code, out, messages)
	}
	return messages
}

// RestoreArgs returns the command line of [Cluster.Restore], without --yes.
func (p *Cluster) RestoreArgs(args ...string) []string {
	return append([]string{"--timeout", SettleTime.String(), "cluster", "restore", "--dir", p.Dir}, args...)
}

// Hold runs node hold for a stopped node.
func (n *Node) Hold() {
	n.T.Helper()
	var output bytes.Buffer
	if code := runNodectl(n.T, []string{"node", "hold", "--config", n.Config()}, &output, &output, nil); code != 0 {
		n.T.Fatalf("nodectl node hold: exit %d\n%s", code, &output)
	}
}

// ReplaceDevice deletes a node's device, and fills a blank one.
func (p *Cluster) ReplaceDevice(n *Node) {
	p.T.Helper()
	n.LoseDevice()
	p.FillDevice(n)
}

// FillDevice fills a node's blank device.
func (p *Cluster) FillDevice(n *Node) {
	p.T.Helper()
	p.Eventually("the blank device is known", func(ctx context.Context) error {
		var list api.Devices
		_, err := p.Client().Do(ctx, api.DeviceList, nil, &list)
		for _, d := range list.Devices {
			if d.Name == n.Name && d.KCV != "" {
				return fmt.Errorf("%+v", d)
			}
		}
		return err
	})
	p.Nodectl(nil, "--timeout", SettleTime.String(), "device", "replace", "--node", n.Name,
		"--reason", "the card broke", "--wait")
	n.AwaitHealth(func(h api.Health) bool { return h.Ready })
}
