package devcmd

import (
	"cmp"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// This file contains the last chapters of the demo. Each tries an attack on the demo's own cluster, and returns an
// error unless the attack fails. Alice is the cluster's operator, and Mallory is the attacker. A node's seal secret
// is the key under which the node encrypts its secrets on disk.

// readShareFile returns the encrypted content of n's share file for a sharing.
func readShareFile(n *devNode, proven *fsm.SharingRow) ([]byte, error) {
	name := fmt.Sprintf("%d-%d", proven.Plan.Epoch, proven.Plan.Attempt)
	return os.ReadFile(filepath.Join(n.settings["dir"], "shares", name))
}

// openShare decrypts the content of a share file with n's seal secret, as a thief who stole both could.
func openShare(ctx context.Context, n *devNode, proven *fsm.SharingRow, content []byte) (*dkek.Share, error) {
	source, err := secret.ParseSource("file:"+n.sealPath, "seal secret")
	if err != nil {
		return nil, err
	}
	key, err := secret.ReadKey(ctx, source, "seal secret")
	if err != nil {
		return nil, err
	}
	defer key.Wipe()
	box, err := secret.NewBox(key, dkek.SealPurpose)
	if err != nil {
		return nil, err
	}
	sharing := proven.Sharing()
	return dkek.OpenAtRest(box, content, &sharing, n.code.ID)
}

// combineTooFewShares shows that one share fewer than the threshold does not yield the DKEK.
// The DKEK is the XOR of the partials that a threshold of holders compute from their shares.
func (d *demo) combineTooFewShares(ctx context.Context) error {
	proven, err := d.readSharing(ctx)
	if err != nil {
		return err
	}
	sharing := proven.Sharing()
	holders := dkek.ProofQuorums(&proven.Plan)[0] // any set of a threshold of holders would do
	tooFew := len(holders) - 1
	var partials []*dkek.Secret
	for _, n := range d.nodes {
		if !slices.Contains(holders, n.code.ID) || len(partials) == tooFew {
			continue
		}
		content, err := readShareFile(n, proven)
		if err != nil {
			return err
		}
		share, err := openShare(ctx, n, proven, content)
		if err != nil {
			return err
		}
		partial, err := dkek.ComputePartial(&sharing, holders, share)
		share.Wipe()
		if err != nil {
			return err
		}
		defer partial.Wipe()
		partials = append(partials, partial)
	}

	// CombinePartials rejects an incomplete set, so XOR the partials directly, as an attacker would.
	sum := secret.New(dkek.Size)
	defer sum.Wipe()
	for _, p := range partials {
		sum.With(func(to []byte) {
			p.With(func(from []byte) {
				for i := range from {
					to[i] ^= from[i]
				}
			})
		})
	}
	if dkek.KCVOf(sum) == proven.KCV {
		return errors.New("the DKEK was reconstructed from fewer shares than the threshold")
	}
	d.printOK("decrypting %d of the %d required shares yields the wrong key: its check value is %s, not %s",
		len(partials), proven.Plan.Threshold, dkek.KCVOf(sum), proven.KCV)
	if _, err := dkek.CombinePartials(&proven.Plan, partials, proven.KCV); !errors.Is(err, dkek.TooFewShares) {
		return fmt.Errorf("combining too few shares was not refused: %w", err)
	}
	return nil
}

// tamperWithShare shows that a share with one flipped bit is rejected, and that the error names its holder.
func (d *demo) tamperWithShare(ctx context.Context) error {
	n := d.nodes[0]
	proven, err := d.readSharing(ctx)
	if err != nil {
		return err
	}
	content, err := readShareFile(n, proven)
	if err != nil {
		return err
	}
	const offsetFromEnd = 40 // within the encrypted share, just before the file's 32-byte checksum
	content[len(content)-offsetFromEnd] ^= 1
	_, err = openShare(ctx, n, proven, content)
	var bad *dkek.ShareError
	if !errors.As(err, &bad) {
		return fmt.Errorf("a share with one flipped bit was not refused: %w", err)
	}
	if bad.Holder != n.code.ID {
		return fmt.Errorf("the error does not identify the holder of the tampered share: %w", err)
	}
	d.printOK("one flipped bit in node %s's share is detected: %v", n.name, bad)
	return nil
}

// stealDataDir shows that a copy of a data directory cannot be opened with a guessed seal secret.
func (d *demo) stealDataDir(ctx context.Context) error {
	n := d.nodes[0]
	thief, err := d.createNode(ctx, "thief", softDevices{}) // its new seal secret is the guess
	if err != nil {
		return err
	}
	if err := cli.CopyLiveDir(thief.settings["dir"], os.DirFS(n.settings["dir"])); err != nil {
		return err
	}
	if err := thief.start(ctx, d.program); err != nil {
		return err
	}
	defer d.stop(thief)
	var health api.Health
	err = thief.waitUntil(ctx, "finish starting", func() (bool, error) {
		var healthErr error
		health, healthErr = thief.health(ctx)
		return healthErr == nil && health.Cause != api.CauseStarting, nil
	})
	if err != nil {
		return err
	}
	if health.State != api.StateSealed {
		return fmt.Errorf("a data directory did not stay sealed with the wrong seal secret: it is %s", health.State)
	}
	d.printOK("without the seal secret, a copy of node %s's data cannot join, release its share or decrypt", n.name)
	return nil
}

// forgeApproval shows that the cluster rejects an approval signed by a stranger, even in Alice's name.
func (d *demo) forgeApproval(ctx context.Context) error {
	n := d.nodes[0]
	var drill api.Ceremony
	err := d.callNode(ctx, n, func(c *client.Client) (err error) {
		drill, err = c.DKEKDrill(ctx, api.DrillRequest{CeremonyTerms: api.CeremonyTerms{Reason: "mischief"}})
		return err
	})
	if err != nil {
		return err
	}
	_, malloryKey, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return err
	}
	signature, err := fsm.SignMessage(malloryKey, fsm.DomainApproval, drill.Open) // Open is the ceremony request
	if err != nil {
		return err
	}
	// An operator may submit anyone's approval, so only the signature can cause a refusal.
	approveAs := func(who crypto.Signer) error {
		fingerprint, err := client.KeyFingerprint(who.Public())
		if err != nil {
			return err
		}
		request := api.CeremonySignRequest{ID: drill.ID, Operator: fingerprint.String(), Signature: signature}
		return d.callNode(ctx, n, func(c *client.Client) error {
			_, err := c.CeremonyApprove(ctx, request)
			return err
		})
	}
	before, err := d.countReleases(ctx)
	if err != nil {
		return err
	}
	refusal := &api.Error{Code: api.CodeNotAllowed}
	if err := approveAs(malloryKey); !errors.Is(err, refusal) {
		return fmt.Errorf("a stranger's approval was not refused: %w", err)
	}
	d.printOK("Mallory's approval is refused, because she is not an operator")
	if err := approveAs(d.aliceKey); !errors.Is(err, refusal) {
		return fmt.Errorf("a forged signature was not refused: %w", err)
	}
	d.printOK("Mallory's approval in Alice's name is refused, because the signature is not Alice's")
	if after, err := d.countReleases(ctx); err != nil || after != before {
		return cmp.Or(err, errors.New("a share was released without a valid approval"))
	}
	d.printOK("no node released its share")
	return nil
}
