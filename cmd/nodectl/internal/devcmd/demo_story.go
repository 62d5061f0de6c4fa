package devcmd

import (
	"cmp"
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
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// This file contains the first chapters (steps) of the demo, in the order in which demo.run calls them. The nodes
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

// prepareNodes starts the nodes a, b and c.
func (d *demo) prepareNodes(ctx context.Context) (err error) {
	if _, err := d.nodectl("client", "new", "--out", d.operatorKey, "--name", "alice"); err != nil {
		return err
	}
	if d.aliceKey, err = d.readOperatorKey(); err != nil {
		return err
	}
	for _, name := range []string{"a", "b", "c"} {
		if err := d.addNode(ctx, name, "--operator", d.operatorPublicKey()); err != nil {
			return err
		}
		d.printOK("node %s waits for a plan that its operator Alice has signed; no node has her key", name)
	}
	return nil
}

// setUpCluster runs the plan in which the nodes form a cluster, and jointly generate the DKEK (device key encryption
// key).
func (d *demo) setUpCluster(ctx context.Context) (err error) {
	if d.operator, err = d.dialOperator(); err != nil {
		return err
	}
	plan, err := d.planSetup(ctx, d.operator, "demo")
	if err != nil {
		return err
	}
	d.printNote("each node generates a secret and distributes shares of it; the DKEK is the XOR of the secrets")
	if err := d.runPlan(ctx, plan); err != nil {
		return err
	}
	if d.firstSharing, err = d.readSharing(ctx); err != nil {
		return err
	}
	if d.firstSharing.Plan.Origin != dkek.Dealt {
		return errors.New("the DKEK was not generated jointly by the nodes")
	}
	for _, n := range d.nodes {
		if _, err := d.awaitDKEK(ctx, n); err != nil {
			return err
		}
	}
	d.printOK("%d nodes hold shares, and any %d can restore the DKEK; its check value is %s in every device",
		len(d.firstSharing.Plan.Holders), d.firstSharing.Plan.Threshold, d.firstSharing.KCV)
	return nil
}

// createKeys creates one key of each type, using the nodes in turn.
func (d *demo) createKeys(ctx context.Context) error {
	for i, kind := range d.devices.keyTypes() {
		creator := d.nodes[i%len(d.nodes)]
		original := demoKey{name: "demo/" + string(kind), kind: kind}
		done := d.app.StartProgress("creating a key of type " + string(kind))
		err := d.callNode(ctx, creator, func(c *client.Client) error {
			_, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: original.name, Type: string(kind)})
			return err
		})
		done()
		if err != nil {
			return err
		}
		err = d.callNode(ctx, creator, func(c *client.Client) error { return original.record(ctx, c) })
		if err != nil {
			return err
		}
		d.keys = append(d.keys, original)
		d.printOK("%-10s created on node %s, committed by a quorum, then unwrapped and verified", kind, creator.name)
	}
	return nil
}

func (d *demo) useKeys(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := d.checkKeys(ctx, n); err != nil {
			return err
		}
		d.printOK("node %s signs or decrypts with all %d keys; Go's standard library verifies the results",
			n.name, len(d.keys))
	}
	return nil
}

// checkKeys uses every key at one node, and checks the results with the standard library.
func (d *demo) checkKeys(ctx context.Context, n *devNode) error {
	return d.callNode(ctx, n, func(c *client.Client) error {
		for _, original := range d.keys {
			if err := original.check(ctx, c); err != nil {
				return fmt.Errorf("key %s on node %s: %w", original.name, n.name, err)
			}
		}
		return nil
	})
}

// record stores the public key of a new key in k, or a ciphertext if the key is symmetric.
func (k *demoKey) record(ctx context.Context, c *client.Client) error {
	if k.kind.Symmetric() {
		encrypted, err := c.Encrypt(ctx, k.name, demoMessage, nil)
		k.ciphertext = encrypted.Ciphertext
		return err
	}
	key, err := c.Key(ctx, k.name)
	if err == nil {
		k.public = key.Public()
	}
	return err
}

// check checks that the cluster's key matches the original, by decrypting the recorded ciphertext or by signing.
func (k *demoKey) check(ctx context.Context, c *client.Client) error {
	if k.kind.Symmetric() {
		plain, err := c.Decrypt(ctx, k.name, k.ciphertext, nil)
		if err != nil {
			return err
		}
		if string(plain) != string(demoMessage) {
			return errors.New("the decrypted message differs from the original")
		}
		return nil
	}
	input, options := demoMessage, crypto.SignerOpts(crypto.Hash(0))
	if k.kind != hsm.Ed25519 {
		digest := sha256.Sum256(demoMessage)
		input, options = digest[:], crypto.SHA256
	}
	key, err := c.Key(ctx, k.name)
	if err != nil {
		return err
	}
	signature, err := key.WithContext(ctx).Sign(rand.Reader, input, options)
	if err != nil {
		return err
	}
	return VerifyWithLibrary(k.public, input, signature)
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
		return errors.New("the signature does not match the original public key")
	}
	return nil
}

// destroyNode destroys node c with its files and device, and checks that the keys still work.
func (d *demo) destroyNode(ctx context.Context) error {
	gone := d.newestNode()
	d.stop(gone)
	if err := d.devices.destroy(gone); err != nil {
		return err
	}
	for _, path := range []string{gone.dir, gone.sealPath} {
		if err := os.RemoveAll(path); err != nil {
			return err
		}
	}
	d.nodes = d.nodes[:len(d.nodes)-1]
	if _, err := d.awaitQuorum(ctx); err != nil {
		return err
	}
	d.printOK("node %s is destroyed, with its data directory, share, device and seal secret", gone.name)
	if err := d.checkKeys(ctx, d.nodes[0]); err != nil {
		return err
	}
	d.printOK("the remaining nodes can still sign")
	return nil
}

// replaceNode runs the plan that adds node d in place of c, and provisions its device from the shares of a and b.
func (d *demo) replaceNode(ctx context.Context) error {
	if err := d.addNode(ctx, "d", "--cluster", d.clusterFile); err != nil {
		return err
	}
	d.printOK("node d starts; its device is blank and it has no share")
	before, err := d.countReleases(ctx)
	if err != nil {
		return err
	}
	request := operator.Replacement{Node: "c", With: d.newestNode().code.String(), Reason: "c was destroyed"}
	var plan *operator.Plan
	err = d.nodes[0].retry(ctx, func() (err error) {
		plan, err = d.operator.PlanReplacement(ctx, request)
		return err
	})
	if err != nil {
		return err
	}
	if err := d.runPlan(ctx, plan); err != nil {
		return err
	}
	if after, err := d.countReleases(ctx); err != nil || after <= before {
		return cmp.Or(err, errors.New("no node recorded the release of its share"))
	}
	d.printOK("Alice approves; nodes a and b each verify her signature, record the release, and send their share")
	device, err := d.awaitDKEK(ctx, d.newestNode())
	if err != nil {
		return err
	}
	where := "in node d's device"
	if !device.Combines { // the device cannot reconstruct the DKEK from shares itself
		where = "by node d's host, because its device cannot combine shares,"
	}
	d.printOK("the DKEK is reconstructed %s and has the check value %s", where, d.firstSharing.KCV)
	return nil
}

// queryDevice returns the current state of n's device.
func (d *demo) queryDevice(ctx context.Context, n *devNode) (device api.DeviceDetails, err error) {
	err = d.callNode(ctx, n, func(c *client.Client) (err error) {
		device, err = c.DeviceInfo(ctx, api.DeviceQuery{})
		return err
	})
	return device, err
}

// awaitDKEK waits until n's device reports the check value of the cluster's DKEK, and returns the device's state.
func (d *demo) awaitDKEK(ctx context.Context, n *devNode) (device api.DeviceDetails, err error) {
	err = n.waitUntil(ctx, "report the DKEK's check value", func() (_ bool, err error) {
		device, err = d.queryDevice(ctx, n)
		return device.KCV == d.firstSharing.KCV.String(), err
	})
	return device, err
}

// checkRestoredKeys waits until the new node has restored every key into its device, and then uses each key there.
func (d *demo) checkRestoredKeys(ctx context.Context) error {
	n := d.newestNode()
	err := n.waitUntil(ctx, "restore every key", func() (bool, error) {
		device, err := d.queryDevice(ctx, n)
		progress := cmp.Or(device.Restored, &api.Restored{})
		return progress.Total == len(d.keys) && progress.Done == progress.Total, err
	})
	if err != nil {
		return err
	}
	if err := d.checkKeys(ctx, n); err != nil {
		return err
	}
	d.printOK("all %d keys work in node d's device and match the originals", len(d.keys))
	return nil
}

// checkNewShares checks that the replacement has left the DKEK unchanged, and has removed c.
func (d *demo) checkNewShares(ctx context.Context) error {
	d.printNote("Alice's plan also covers new shares for nodes a, b and d, but not c")
	sharing, err := d.readSharing(ctx)
	if err != nil {
		return err
	}
	if sharing.KCV != d.firstSharing.KCV {
		return errors.New("the DKEK changed")
	}
	if sharing.Plan.HolderIndex(d.newestNode().code.ID) < 0 {
		return errors.New("node d has no share")
	}
	d.printOK("share set %d is verified in scratch devices; the DKEK is unchanged, and node c's share is useless",
		sharing.Plan.Epoch)
	state, err := d.readState(ctx)
	if err != nil {
		return err
	}
	if members := state.Count(fsm.TableMembers); members != len(d.nodes) {
		return fmt.Errorf("the cluster has %d members", members)
	}
	d.printOK("node c is removed, and its ID can never be reused")
	return nil
}
