package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/share"
)

// The file "reseal" exists from before the first change until nothing is sealed under the
// former secret. It contains magic, and the former secret (32 bytes) in a box of the new
// secret with purpose "reseal" and context magic.
const (
	resealFile    = "reseal"
	resealMagic   = "KCRESEAL1\n"
	resealPurpose = "reseal"
)

// Reseal changes the seal secret, which has 32 bytes. Everything that this node has sealed
// is then sealed under the new secret, including the device if it uses the same secret.
// Node key, share and device stay the same. After Reseal returned nil, present opens nothing
// of this node, except old copies of its files. The caller wipes both secrets.
//
// From then on the node must get next at its starts. If Reseal was killed or failed half
// way, start the node with next, or repeat the call: both finish the change. A start with
// present is refused.
func (n *Node) Reseal(ctx context.Context, present, next *hsm.Secret) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case n.local.Context().Err() != nil:
		return replog.ErrClosed
	case n.Sealed() != nil:
		return n.Sealed()
	case next.Len() != secret.KeySize:
		return local.Malformed("a seal secret has %d bytes", secret.KeySize)
	case next.Equal(present):
		return local.Malformed("the new seal secret is the same as the present one")
	}
	verifiedAt := n.sealCopyVerifiedAt.Load()
	former, err := n.beginReseal(present, next)
	if err != nil || former == nil {
		return err
	}
	defer former.Wipe()
	n.local.Logger().Info("reseal: the seal secret changes")
	err = n.reseal(ctx, n.newResealer(former, next))
	if errors.Is(err, hsm.ErrOwnSeal) { // this is the first step, so nothing was changed
		return fmt.Errorf("node: reseal: nothing was changed: %w", errors.Join(err, n.local.Files().Remove(resealFile), n.saveSealCopyTime(verifiedAt)))
	}
	if err != nil {
		return operr.Wrap(err, "reseal: half done; repeat it, or start the node with the new seal secret")
	}
	n.local.Logger().Info("reseal: the seal secret is changed")
	return nil
}

// beginReseal writes a file from which the former secret can be read with next, and
// returns the former secret. It returns nil if next already is the node's secret.
func (n *Node) beginReseal(present, next *secret.Bytes) (*secret.Bytes, error) {
	former, err := readFormerSeal(n.local.Files(), next)
	if errors.Is(err, local.ErrSealed) {
		return nil, &fsm.Error{Code: fsm.Conflict, Message: "a change to another seal secret was begun and is not finished: repeat that one first"}
	}
	if err != nil {
		return nil, err
	}
	switch {
	case former != nil && !former.Equal(present), former == nil && !n.local.SealSecretEquals(next) && !n.local.SealSecretEquals(present):
		former.Wipe()
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: "the present seal secret is another one: nothing was changed"}
	case former != nil || n.local.SealSecretEquals(next):
		return former, nil
	}
	box, err := secret.NewBox(next, resealPurpose)
	if err != nil {
		return nil, err
	}
	content := []byte(resealMagic)
	present.With(func(p []byte) { content = append(content, box.Seal(p, []byte(resealMagic))...) })
	if err := errors.Join(n.clearSealCopyTime(), n.local.Files().Write(resealFile, content)); err != nil {
		return nil, operr.Wrap(err, "reseal: nothing was changed")
	}
	return present.Clone(), nil
}

// readFormerSeal returns the former secret of an unfinished change to this secret, or nil if
// no change is unfinished.
func readFormerSeal(f datadir.Files, seal *secret.Bytes) (*secret.Bytes, error) {
	content, err := f.Read(resealFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, operr.Wrap(err, "reseal")
	}
	box, err := secret.NewBox(seal, resealPurpose)
	if err != nil {
		return nil, err
	}
	var former []byte
	if len(content) >= len(resealMagic) && string(content[:len(resealMagic)]) == resealMagic {
		former, err = box.Open(content[len(resealMagic):], []byte(resealMagic))
	}
	if err != nil || len(former) != secret.KeySize {
		return nil, fmt.Errorf("%w: a change of the seal secret was begun and is not finished, and this is not the new one: "+
			"give the secret with which the change was begun, and let the node read that at its starts", local.ErrSealed)
	}
	return secret.Take(former), nil
}

// reseal reseals a running node. Each part replaces its file and its box together, so
// every part still works after a failure in between.
func (n *Node) reseal(ctx context.Context, r *local.Resealer) error {
	if err := n.resealDevice(ctx, r); err != nil {
		return err
	}
	for _, step := range []func(*local.Resealer) error{n.pins.Reseal, n.shares.Journal.Reseal, n.shares.Reseal, n.device.RejectedPINs().Reseal} {
		if err := step(r); err != nil {
			return err
		}
	}
	if err := n.local.FinishReseal(r); err != nil {
		return err
	}
	return n.local.Files().Remove(resealFile)
}

func (n *Node) resealDevice(ctx context.Context, r *local.Resealer) error {
	if n.config.Device.Reseal == nil {
		return nil
	}
	if err := n.config.Device.Reseal(ctx, r.OldSecret, r.NewSecret); err != nil {
		return fmt.Errorf("device: %w", err)
	}
	return nil
}

// resumeReseal opens a node whose change of the secret was interrupted, and finishes the change.
func (n *Node) resumeReseal(ctx context.Context, former, seal *secret.Bytes) (local.Identity, error) {
	identity, err := readIdentityDuringReseal(n.local.Files(), former, seal)
	if err != nil {
		return local.Identity{}, err
	}
	if err := n.openDevice(ctx, seal); err != nil {
		if formerErr := n.openDevice(ctx, former); formerErr != nil {
			return local.Identity{}, fmt.Errorf("%w; nor under the former seal secret: %v", err, formerErr)
		}
	}
	r := n.newResealer(former, seal)
	r.NodeID = identity.Node
	if err := n.resealDevice(ctx, r); err != nil {
		return local.Identity{}, errors.Join(operr.Wrap(err, "reseal"), n.closeOpenedDevice())
	}
	for _, step := range []func(*local.Resealer) error{
		approval.ResealOperatorsFile, share.ResealReleases, share.ResealShares, device.ResealRejectedPINs, (*local.Resealer).ResealIdentity,
	} {
		if err := step(r); err != nil {
			return local.Identity{}, errors.Join(operr.Wrap(err, "reseal"), n.closeOpenedDevice())
		}
	}
	if err := n.local.Files().Remove(resealFile); err != nil {
		return local.Identity{}, errors.Join(operr.Wrap(err, "reseal"), n.closeOpenedDevice())
	}
	n.local.Logger().Info("reseal: a change of the seal secret that was interrupted is finished")
	return identity, nil
}

func readIdentityDuringReseal(f datadir.Files, former, seal *secret.Bytes) (local.Identity, error) {
	var identity local.Identity
	var err error
	for _, s := range []*secret.Bytes{seal, former} {
		box, boxErr := secret.NewBox(s, local.NodeKeyPurpose)
		if boxErr != nil {
			return local.Identity{}, boxErr
		}
		if identity, err = local.ReadIdentity(f, box); err == nil || !errors.Is(err, local.ErrSealed) {
			break
		}
	}
	return identity, err
}

func (n *Node) newResealer(former, next *secret.Bytes) *local.Resealer {
	return &local.Resealer{Files: n.local.Files(), Logger: n.local.Logger(), NodeID: n.local.ID(), OldSecret: former, NewSecret: next}
}
