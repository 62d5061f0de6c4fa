package devcmd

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
	"path/filepath"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/operator"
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

// prepareNodes starts the nodes a, b and c.
func (d *Demo) prepareNodes(ctx context.Context) (err error) {
	if d.aliceKey, d.alice, err = newOperatorKey("alice"); err != nil {
		return err
	}
	for _, name := range []string{"a", "b", "c"} {
		code, err := d.prepareNode(ctx, name)
		if err != nil {
			return err
		}
		d.codes = append(d.codes, code)
		d.printOK("node %s waits for a plan that its operator Alice has signed; no node has her key", name)
	}
	return nil
}

// setUpCluster runs the plan in which the nodes form a cluster, and jointly generate the DKEK (device key encryption
// key).
func (d *Demo) setUpCluster(ctx context.Context) (err error) {
	config := operator.Config{Signer: d.aliceKey, Path: filepath.Join(d.dir, "cluster.json"), Confirm: confirmAll}
	if d.operator, err = dialPreparedNode(config, d.codes[0]); err != nil {
		return err
	}
	plan, err := callWithRetry(ctx, d, d.operator.PlanSetup, operator.Setup{
		Name: "demo", Nodes: d.codes, People: d.operatorKeys(), NoEscrow: true, NoDualControl: true,
	})
	if err != nil {
		return err
	}
	d.printNote("each node generates a secret and distributes shares of it; the DKEK is the XOR of the secrets")
	if err := d.runPlan(ctx, plan); err != nil {
		return err
	}
	if d.firstSharing, err = d.waitForSharing(ctx); err != nil {
		return err
	}
	if d.firstSharing.Plan.Origin != dkek.Dealt {
		return errors.New("the DKEK was not generated jointly by the nodes")
	}
	d.printOK("%d nodes hold shares, and any %d can restore the DKEK; its check value is %s in every device",
		len(d.firstSharing.Plan.Holders), d.firstSharing.Plan.Threshold, d.firstSharing.KCV)
	return nil
}

// createKeys creates one key of each type, using the nodes in turn.
func (d *Demo) createKeys(ctx context.Context) error {
	for i, kind := range d.devices.keyTypes() {
		creator := d.nodes[i%len(d.nodes)]
		done := d.App.StartProgress("creating a key of type " + string(kind))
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
		d.printOK("%-10s created on node %s, committed by a quorum, then unwrapped and verified", kind, creator.name)
	}
	return nil
}

func (d *Demo) useKeys(ctx context.Context) error {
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
			return fmt.Errorf("key %s on node %s: %w", original.name, n.name, err)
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
			return errors.New("the decrypted message differs from the original")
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
		return errors.New("the signature does not match the original public key")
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
	d.printOK("node %s is destroyed, with its data directory, share, device and seal secret", gone.name)
	if err := d.checkKeys(ctx, d.nodes[0]); err != nil {
		return err
	}
	d.printOK("the remaining nodes can still sign")
	return nil
}

// replaceNode runs the plan that adds node d in place of c, and provisions its device from the shares of a and b.
func (d *Demo) replaceNode(ctx context.Context) error {
	code, err := d.prepareNode(ctx, "d")
	if err != nil {
		return err
	}
	d.printOK("node d starts; its device is blank and it has no share")
	before := d.countReleases()
	request := operator.Replacement{Node: "c", With: code, Reason: "c was destroyed"}
	plan, err := callWithRetry(ctx, d, d.operator.PlanReplacement, request)
	if err != nil {
		return err
	}
	if err := d.runPlan(ctx, plan); err != nil {
		return err
	}
	if d.countReleases() <= before {
		return errors.New("no node recorded the release of its share")
	}
	d.printOK("Alice approves; nodes a and b each verify her signature, record the release, and send their share")
	device, err := d.newestNode().Device(ctx)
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
		return fmt.Sprintf("node d has restored and verified %d of %d keys", p.Done, p.Total)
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
	d.printOK("all %d keys work in node d's device and match the originals", len(d.keys))
	return nil
}

// checkNewShares checks that the replacement has left the DKEK unchanged, and has removed c.
func (d *Demo) checkNewShares(ctx context.Context) error {
	d.printNote("Alice's plan also covers new shares for nodes a, b and d, but not c")
	sharing, err := d.waitForSharing(ctx)
	if err != nil {
		return err
	}
	if sharing.KCV != d.firstSharing.KCV {
		return errors.New("the DKEK changed")
	}
	d.printOK("share set %d is verified in scratch devices; the DKEK is unchanged, and node c's share is useless",
		sharing.Plan.Epoch)
	if members := d.nodes[0].View().Count(fsm.TableMembers); members != len(d.nodes) {
		return fmt.Errorf("the cluster has %d members", members)
	}
	d.printOK("node c is removed, and its ID can never be reused")
	return nil
}
