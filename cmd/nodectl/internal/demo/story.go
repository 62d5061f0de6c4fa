package demo

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file contains the first chapters (steps) of the demo, in the order in which Demo.run calls them. The nodes
// "a", "b" and "c" form a cluster, whose operator is Alice, and create keys. Node "c" is then destroyed, and a new
// node "d" replaces it and restores every key.

// demoKey records what a key looked like at its creation, so that later chapters can check that it is unchanged.
type demoKey struct {
	name       string
	kind       hsm.KeyType
	public     crypto.PublicKey // nil for AES
	ciphertext []byte           // for AES, demoMessage as encrypted when the key was created
}

var demoMessage = []byte("what was said before the fire is true after it")

// formCluster starts the nodes a, b and c, and joins them into a cluster.
func (d *Demo) formCluster(ctx context.Context) error {
	for _, name := range []string{"a", "b", "c"} {
		n, err := d.startNode(ctx, name)
		if err != nil {
			return err
		}
		if name == "a" {
			if err := d.initCluster(ctx, n); err != nil {
				return err
			}
			d.printOK("a begins cluster %.8s; its operator is Alice, whose key no node has", n.Cluster())
			continue
		}
		if err := d.join(ctx, n); err != nil {
			return err
		}
		d.printOK("%s joins with a token of Alice's that it never sends, and gets its vote", name)
	}
	return nil
}

// createDKEK has the nodes generate the DKEK (device key encryption key) jointly, and records its first sharing.
func (d *Demo) createDKEK(ctx context.Context) error {
	request := api.CreateDKEKRequest{CeremonyTerms: api.CeremonyTerms{Reason: "first deal"}}
	opened, err := callWithRetry(ctx, d, d.operator.CreateDKEK, request)
	if err != nil {
		return err
	}
	d.printNote("each node draws a secret of its own and deals it to all; the DKEK is the XOR of them")
	if d.firstSharing, err = d.waitForSharing(ctx, opened); err != nil {
		return err
	}
	if d.firstSharing.Plan.Origin != dkek.Dealt {
		return errors.New("the DKEK was not dealt")
	}
	d.printOK("%d holders, any %d of them suffice; in every device the DKEK has the check value %s",
		len(d.firstSharing.Plan.Holders), d.firstSharing.Plan.Threshold, d.firstSharing.KCV)
	return nil
}

// createKeys creates one key of each type, using the nodes in turn.
func (d *Demo) createKeys(ctx context.Context) error {
	for i, kind := range d.devices.keyTypes() {
		creator := d.nodes[i%len(d.nodes)]
		done := d.App.StartProgress("making " + string(kind))
		key, err := creator.CreateKey(ctx, node.KeySpec{Name: "demo/" + string(kind), Type: kind})
		done()
		if err != nil {
			return err
		}
		original := demoKey{name: key.Name(), kind: kind, public: key.Public()}
		if kind.Symmetric() {
			if original.ciphertext, err = key.Encrypt(ctx, demoMessage, nil); err != nil {
				return err
			}
		}
		d.keys = append(d.keys, original)
		d.printOK("%-10s made by %s, committed by a majority, unwrapped again and proven", kind, creator.name)
	}
	return nil
}

func (d *Demo) useKeys(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := d.checkKeys(ctx, n); err != nil {
			return err
		}
		d.printOK("%s signs and decrypts with all %d keys; Go's standard library verifies", n.name, len(d.keys))
	}
	return nil
}

// checkKeys uses every key at one node, and checks the results with the standard library.
func (d *Demo) checkKeys(ctx context.Context, n *demoNode) error {
	for _, original := range d.keys {
		err := d.RetryOnNoLeader(ctx, func() error {
			key, err := n.Key(ctx, original.name)
			if err != nil {
				return err
			}
			return checkKey(ctx, key, original)
		})
		if err != nil {
			return fmt.Errorf("%s at %s: %w", original.name, n.name, err)
		}
	}
	return nil
}

// checkKey checks that key matches the original, by decrypting the recorded ciphertext or by signing.
func checkKey(ctx context.Context, key *node.Key, original demoKey) error {
	if original.kind.Symmetric() {
		plain, err := key.DecryptContext(ctx, original.ciphertext, nil)
		if err != nil {
			return err
		}
		if string(plain) != string(demoMessage) {
			return errors.New("decrypts to something else")
		}
		return nil
	}
	input, options := demoMessage, crypto.SignerOpts(crypto.Hash(0))
	if original.kind != hsm.Ed25519 {
		digest := sha256.Sum256(demoMessage)
		input, options = digest[:], crypto.SHA256
	}
	signature, err := key.Sign(rand.Reader, input, options)
	if err != nil {
		return err
	}
	return VerifyWithLibrary(original.public, input, signature)
}

// VerifyWithLibrary verifies a signature with Go's standard library. input is the message for Ed25519,
// and a digest otherwise. An RSA signature must use PKCS #1 v1.5 with SHA-256.
func VerifyWithLibrary(public crypto.PublicKey, input, signature []byte) error {
	ok := false
	switch public := public.(type) {
	case *rsa.PublicKey:
		ok = rsa.VerifyPKCS1v15(public, crypto.SHA256, input, signature) == nil
	case *ecdsa.PublicKey:
		ok = ecdsa.VerifyASN1(public, input, signature)
	case ed25519.PublicKey:
		ok = ed25519.Verify(public, input, signature)
	}
	if !ok {
		return errors.New("the signature does not verify under the key's first public key")
	}
	return nil
}

// destroyNode destroys node c with its files and device, and checks that the keys still work.
func (d *Demo) destroyNode(ctx context.Context) error {
	gone := d.newestNode()
	gone.Close(ctx)
	if err := d.devices.destroy(gone); err != nil {
		return err
	}
	for _, path := range []string{gone.dir, gone.sealPath} {
		if err := os.RemoveAll(path); err != nil {
			return err
		}
	}
	d.nodes = d.nodes[:len(d.nodes)-1]
	if _, err := d.waitForLeader(ctx); err != nil {
		return err
	}
	d.printOK("%s is gone: data folder, share, device and seal secret", gone.name)
	if err := d.checkKeys(ctx, d.nodes[0]); err != nil {
		return err
	}
	d.printOK("the others go on signing")
	return nil
}

// replaceNode adds node d in place of c, and provisions its device from the shares of a and b.
func (d *Demo) replaceNode(ctx context.Context) error {
	n, err := d.startNode(ctx, "d")
	if err != nil {
		return err
	}
	if err := d.join(ctx, n); err != nil {
		return err
	}
	d.printOK("d joins; its device is blank and it has no share")
	before := d.countReleases()
	request := api.ReplaceRequest{Node: "d", Replaces: "c", CeremonyTerms: api.CeremonyTerms{Reason: "c was destroyed"}}
	if d.provision, err = callWithRetry(ctx, d, d.operator.ReplaceDevice, request); err != nil {
		return err
	}
	if _, err := d.operator.WaitFor(ctx, d.provision, api.CeremonyDone); err != nil {
		return err
	}
	if d.countReleases() <= before {
		return errors.New("no release was recorded")
	}
	d.printOK("Alice approves; a and b each check her signature, record the release, and give their share")
	device, err := n.Device(ctx)
	if err != nil {
		return err
	}
	where := "in d's device"
	if !device.Combines { // the device cannot reconstruct the DKEK from shares itself
		where = "by d's host for its device, which cannot,"
	}
	d.printOK("the DKEK is put together %s and has the check value %s", where, d.firstSharing.KCV)
	return nil
}

// countReleases returns how many share releases the nodes have recorded locally. It skips unreadable journals.
func (d *Demo) countReleases() int {
	count := 0
	for _, n := range d.nodes {
		if releases, err := n.Releases(); err == nil {
			count += len(releases)
		}
	}
	return count
}

// checkRestoredKeys waits until the new node has restored every key into its device, and then uses each key there.
func (d *Demo) checkRestoredKeys(ctx context.Context) error {
	n := d.newestNode()
	err := d.waitUntil(ctx, func() string {
		p := n.RestoreProgress()
		return fmt.Sprintf("d unwraps and proves: %d of %d keys", p.Done, p.Total)
	}, func() (bool, error) {
		p := n.RestoreProgress()
		return p.Total == len(d.keys) && p.Done == p.Total, nil
	})
	if err != nil {
		return err
	}
	if err := d.checkKeys(ctx, n); err != nil {
		return err
	}
	d.printOK("all %d keys answer in d's device under their first public keys", len(d.keys))
	return nil
}

// reshare waits for the reshare that follows the replacement, checks that the DKEK is unchanged, and removes c.
func (d *Demo) reshare(ctx context.Context) error {
	d.printNote("Alice's approval covered one reshare: to a, b and d, without c")
	sharing, err := d.waitForSharing(ctx, d.provision)
	if err != nil {
		return err
	}
	if sharing.KCV != d.firstSharing.KCV {
		return errors.New("the DKEK changed")
	}
	d.printOK("epoch %d is proven in scratch devices: same DKEK, new shares; c's share is worth nothing",
		sharing.Plan.Epoch)
	request := api.MemberRemoveRequest{Node: "c"}
	if _, err := callWithRetry(ctx, d, d.operator.RemoveMember, request); err != nil {
		return err
	}
	d.printOK("c is removed; its ID never comes back")
	return nil
}
