package devcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
)

// This file contains the last chapters of the demo. Each tries an attack on the demo's own cluster, and returns an
// error unless the attack fails. Alice is the cluster's operator, and Mallory is the attacker. A node's seal secret
// is the key under which the node encrypts its secrets on disk.

// readShareFile returns the current sharing and the encrypted content of n's share file for it.
func (d *Demo) readShareFile(n *demoNode) (*fsm.SharingRow, []byte, error) {
	proven, ok := n.View().ProvenSharing()
	if !ok {
		return nil, nil, errors.New("the cluster has no verified set of DKEK shares")
	}
	path := filepath.Join(n.dir, "shares", fmt.Sprintf("%d-%d", proven.Plan.Epoch, proven.Plan.Attempt))
	content, err := os.ReadFile(path)
	return proven, content, err
}

// openShare decrypts the content of a share file with n's seal secret, as a thief who stole both could.
func openShare(ctx context.Context, n *demoNode, proven *fsm.SharingRow, content []byte) (*dkek.Share, error) {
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
	return dkek.OpenAtRest(box, content, &sharing, n.ID())
}

// combineTooFewShares shows that one share fewer than the threshold does not yield the DKEK.
// The DKEK is the XOR of the partials that a threshold of holders compute from their shares.
func (d *Demo) combineTooFewShares(ctx context.Context) error {
	proven, _, err := d.readShareFile(d.nodes[0])
	if err != nil {
		return err
	}
	sharing := proven.Sharing()
	holders := dkek.ProofQuorums(&proven.Plan)[0] // any set of a threshold of holders would do
	tooFew := len(holders) - 1
	var partials []*dkek.Secret
	for _, n := range d.nodes {
		if !slices.Contains(holders, n.ID()) || len(partials) == tooFew {
			continue
		}
		_, content, err := d.readShareFile(n)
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
func (d *Demo) tamperWithShare(ctx context.Context) error {
	n := d.nodes[0]
	proven, content, err := d.readShareFile(n)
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
	if bad.Holder != n.ID() {
		return fmt.Errorf("the error does not identify the holder of the tampered share: %w", err)
	}
	d.printOK("one flipped bit in node %s's share is detected: %v", n.name, bad)
	return nil
}

// stealDataDir shows that a copy of a data directory cannot be opened with a guessed seal secret.
func (d *Demo) stealDataDir(ctx context.Context) error {
	n := d.nodes[0]
	copied := &demoNode{name: "thief", dir: filepath.Join(d.dir, "thief")}
	if err := cli.CopyLiveDir(copied.dir, os.DirFS(n.dir)); err != nil {
		return err
	}
	guess := filepath.Join(d.dir, "seal", "guess")
	if err := GenerateSealFile(guess); err != nil {
		return err
	}
	opened, err := d.openNode(ctx, copied, "file:"+guess, deviceURIs{device: "soft:?memory"})
	if err == nil {
		opened.Close(ctx)
	}
	if !errors.Is(err, node.ErrSealed) {
		return fmt.Errorf("a data directory did not stay sealed with the wrong seal secret: %w", err)
	}
	d.printOK("without the seal secret, a copy of node %s's data cannot join, release its share or decrypt", n.name)
	return nil
}

// forgeApproval shows that the cluster rejects an approval signed by a stranger, even in Alice's name.
func (d *Demo) forgeApproval(ctx context.Context) error {
	leader, err := d.waitForLeader(ctx)
	if err != nil {
		return err
	}
	drill, err := callWithRetry(ctx, d, leader.OpenDrill, node.CeremonyOptions{Purpose: "mischief", Node: leader.ID()})
	if err != nil {
		return err
	}
	key, mallory, err := newOperatorKey("mallory")
	if err != nil {
		return err
	}
	signature, err := fsm.SignMessage(key, fsm.DomainApproval, drill.Open) // Open is the ceremony request
	if err != nil {
		return err
	}
	approveAs := func(who fsm.Operator) error {
		return leader.Approve(ctx, drill.ID, fsm.Approval{Operator: who.Fingerprint(), Signature: signature})
	}
	before := d.countReleases()
	if err := approveAs(mallory); !errors.Is(err, fsm.NotAllowed) {
		return fmt.Errorf("a stranger's approval was not refused: %w", err)
	}
	d.printOK("Mallory's approval is refused, because she is not an operator")
	if err := approveAs(d.alice); !errors.Is(err, fsm.NotAllowed) {
		return fmt.Errorf("a forged signature was not refused: %w", err)
	}
	d.printOK("Mallory's approval in Alice's name is refused, because the signature is not Alice's")
	if d.countReleases() != before {
		return errors.New("a share was released without a valid approval")
	}
	d.printOK("no node released its share")
	return nil
}
