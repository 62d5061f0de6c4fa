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

// demoKey records what a key looked like at its creation, so that later chapters can check that it is unchanged.
type demoKey struct {
	name   string
	kind   hsm.KeyType
	public crypto.PublicKey // nil for AES
	sealed []byte           // for AES, demoMessage as encrypted when the key was created
}

var demoMessage = []byte("what was said before the fire is true after it")

// formCluster starts the nodes a, b and c, and joins them into a cluster.
func (d *Demo) meet(ctx context.Context) error {
	for _, name := range []string{"a", "b", "c"} {
		n, err := d.start(ctx, name)
		if err != nil {
			return err
		}
		if name == "a" {
			if err := d.begin(ctx, n); err != nil {
				return err
			}
			d.proven("a begins cluster %.8s; its operator is Alice, whose key no node has", n.Cluster())
			continue
		}
		if err := d.join(ctx, n); err != nil {
			return err
		}
		d.proven("%s joins with a token of Alice's that it never sends, and gets its vote", name)
	}
	return nil
}

// createDKEK has the nodes generate the DKEK (device key encryption key) jointly, and records its first sharing.
func (d *Demo) deal(ctx context.Context) error {
	request := api.CreateDKEKRequest{CeremonyTerms: api.CeremonyTerms{Reason: "first deal"}}
	opened, err := ask(ctx, d, d.operator.CreateDKEK, request)
	if err != nil {
		return err
	}
	d.saying("each node draws a secret of its own and deals it to all; the DKEK is the XOR of them")
	if d.first, err = d.sharingAfter(ctx, opened); err != nil {
		return err
	}
	if d.first.Plan.Origin != dkek.Dealt {
		return errors.New("the DKEK was not dealt")
	}
	d.proven("%d holders, any %d of them suffice; in every device the DKEK has the check value %s",
		len(d.first.Plan.Holders), d.first.Plan.Threshold, d.first.KCV)
	return nil
}

// createKeys creates one key of each type, using the nodes in turn.
func (d *Demo) makeKeys(ctx context.Context) error {
	for i, kind := range d.devices.keyTypes() {
		at := d.nodes[i%len(d.nodes)]
		done := d.App.StartProgress("making " + string(kind))
		key, err := at.CreateKey(ctx, node.KeySpec{Name: "demo/" + string(kind), Type: kind})
		done()
		if err != nil {
			return err
		}
		made := demoKey{name: key.Name(), kind: kind, public: key.Public()}
		if kind.Symmetric() {
			if made.sealed, err = key.Encrypt(ctx, demoMessage, nil); err != nil {
				return err
			}
		}
		d.keys = append(d.keys, made)
		d.proven("%-10s made by %s, committed by a majority, unwrapped again and proven", kind, at.name)
	}
	return nil
}

func (d *Demo) useKeys(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := d.checkKeys(ctx, n); err != nil {
			return err
		}
		d.proven("%s signs and decrypts with all %d keys; Go's standard library verifies", n.name, len(d.keys))
	}
	return nil
}

// checkKeys uses every key at one node, and checks the results with the standard library.
func (d *Demo) checkKeys(ctx context.Context, n *demoNode) error {
	for _, made := range d.keys {
		err := d.RetryOnNoLeader(ctx, func() error {
			key, err := n.Key(ctx, made.name)
			if err != nil {
				return err
			}
			return proveKey(ctx, key, made)
		})
		if err != nil {
			return fmt.Errorf("%s at %s: %w", made.name, n.name, err)
		}
	}
	return nil
}

// checkKey checks that key matches the original, by decrypting the recorded ciphertext or by signing.
func proveKey(ctx context.Context, key *node.Key, made demoKey) error {
	if made.kind.Symmetric() {
		plain, err := key.DecryptContext(ctx, made.sealed, nil)
		if err != nil {
			return err
		}
		if string(plain) != string(demoMessage) {
			return errors.New("decrypts to something else")
		}
		return nil
	}
	input, options := demoMessage, crypto.SignerOpts(crypto.Hash(0))
	if made.kind != hsm.Ed25519 {
		digest := sha256.Sum256(demoMessage)
		input, options = digest[:], crypto.SHA256
	}
	signature, err := key.Sign(rand.Reader, input, options)
	if err != nil {
		return err
	}
	return VerifyWithLibrary(made.public, input, signature)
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
func (d *Demo) burn(ctx context.Context) error {
	gone := d.newest()
	gone.Close(ctx)
	if err := d.devices.burn(gone); err != nil {
		return err
	}
	for _, path := range []string{gone.dir, gone.seal} {
		if err := os.RemoveAll(path); err != nil {
			return err
		}
	}
	d.nodes = d.nodes[:len(d.nodes)-1]
	if _, err := d.leader(ctx); err != nil {
		return err
	}
	d.proven("%s is gone: data folder, share, device and seal secret", gone.name)
	if err := d.checkKeys(ctx, d.nodes[0]); err != nil {
		return err
	}
	d.proven("the others go on signing")
	return nil
}

// replaceNode adds node d in place of c, and provisions its device from the shares of a and b.
func (d *Demo) replace(ctx context.Context) error {
	n, err := d.start(ctx, "d")
	if err != nil {
		return err
	}
	if err := d.join(ctx, n); err != nil {
		return err
	}
	d.proven("d joins; its device is blank and it has no share")
	before := d.releases()
	request := api.ReplaceRequest{Node: "d", Replaces: "c", CeremonyTerms: api.CeremonyTerms{Reason: "c was destroyed"}}
	if d.provision, err = ask(ctx, d, d.operator.ReplaceDevice, request); err != nil {
		return err
	}
	if _, err := d.operator.WaitFor(ctx, d.provision, api.CeremonyDone); err != nil {
		return err
	}
	if d.releases() <= before {
		return errors.New("no release was recorded")
	}
	d.proven("Alice approves; a and b each check her signature, record the release, and give their share")
	device, err := n.Device(ctx)
	if err != nil {
		return err
	}
	where := "in d's device"
	if !device.Combines {
		where = "by d's host for its device, which cannot,"
	}
	d.proven("the DKEK is put together %s and has the check value %s", where, d.first.KCV)
	return nil
}

// countReleases returns how many share releases the nodes have recorded locally. It skips unreadable journals.
func (d *Demo) releases() int {
	count := 0
	for _, n := range d.nodes {
		if notes, err := n.Releases(); err == nil {
			count += len(notes)
		}
	}
	return count
}

// checkRestoredKeys waits until d has restored every key into its device, and then uses each key there.
func (d *Demo) everyKeyIsBack(ctx context.Context) error {
	n := d.newest()
	err := d.until(ctx, func() string {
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
	d.proven("all %d keys answer in d's device under their first public keys", len(d.keys))
	return nil
}

// reshare waits for the reshare that follows the replacement, checks that the DKEK is unchanged, and removes c.
func (d *Demo) reshare(ctx context.Context) error {
	d.saying("Alice's approval covered one reshare: to a, b and d, without c")
	now, err := d.sharingAfter(ctx, d.provision)
	if err != nil {
		return err
	}
	if now.KCV != d.first.KCV {
		return errors.New("the DKEK changed")
	}
	d.proven("epoch %d is proven in scratch devices: same DKEK, new shares; c's share is worth nothing", now.Plan.Epoch)
	request := api.MemberRemoveRequest{Node: "c"}
	if _, err := ask(ctx, d, d.operator.RemoveMember, request); err != nil {
		return err
	}
	d.proven("c is removed; its ID never comes back")
	return nil
}
