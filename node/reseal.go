package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"time"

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

// A node encrypts ("seals") its private files under its seal secret. A reseal changes that secret and re-encrypts
// the files one at a time, so a crash can leave some under the former secret and some under the new one.
//
// The reseal file makes such a crash safe: with that file, the new secret alone is enough to finish the change.
// The file is written before anything is re-encrypted, and removed afterwards.
//
// It contains resealMagic, followed by the former secret (32 bytes) encrypted under the new one. The
// [secret.Box] has the purpose resealPurpose, and authenticates resealMagic as its context.
//
// preparedResealFile has the same content, but is written while everything is still under the former secret. A start
// with that secret ignores the file, and a start with the new one begins the change.
const (
	preparedResealFile = "next-seal"

	resealFile    = "reseal"
	resealMagic   = "KCRESEAL1\n"
	resealPurpose = "reseal"
)

// Reseal changes the seal secret from present to next, which must be 32 bytes long. It re-encrypts everything
// that this node has sealed, including the device if that uses the same secret. The node key, the share and the
// keys in the device stay the same. After Reseal has returned nil, present can decrypt only old copies of the
// node's files. The caller must wipe both secrets.
//
// From then on, the node must be started with next. If Reseal is interrupted or fails partway, either repeat
// the call or start the node with next, which also finishes the change. The node no longer unseals with present.
func (n *Node) Reseal(ctx context.Context, present, next *hsm.Secret) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.checkCanReseal(present, next); err != nil {
		return err
	}

	// The node records when an operator last verified a backup copy of the secret. beginReseal clears that time,
	// so save it in case the change has to be undone.
	verifiedAt := n.sealCopyVerifiedAt.Load()
	former, err := n.beginReseal(present, next)
	if err != nil {
		return err
	}
	if former == nil {
		return nil // an earlier call has completed the change
	}
	defer former.Wipe()
	n.local.Logger().Info("reseal: changing the seal secret")
	err = n.reseal(ctx, n.newResealer(former, next))
	if errors.Is(err, hsm.ErrOwnSeal) {
		// The device reads its secret from a separate source, and has refused the change. The device is the
		// first step, so nothing has been re-encrypted yet.
		undoErr := n.undoBeginReseal(verifiedAt)
		return fmt.Errorf("node: reseal: nothing was changed: %w", errors.Join(err, undoErr))
	}
	if err != nil {
		return operr.Wrap(err, "reseal is only half done (repeat it, or start the node with the new seal secret)")
	}
	n.local.Logger().Info("reseal: changed the seal secret")
	return nil
}

// PrepareReseal lets the node start with either present or next. Call it before you store next where the node reads its
// seal secret, and call [Node.Reseal] afterwards: a restart is then safe at any point. A start with next completes the
// change by itself. Only the secret of the latest call is accepted. The caller must wipe both secrets.
func (n *Node) PrepareReseal(ctx context.Context, present, next *hsm.Secret) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.checkCanReseal(present, next); err != nil {
		return err
	}
	former, err := n.verifyReseal(present, next)
	former.Wipe()
	if err != nil || former != nil || n.local.SealSecretEquals(next) {
		return err // nil if the change has already begun or is complete
	}
	// Changing the secret to itself has no effect, but reveals a device that would refuse the real change. By then the
	// caller would have replaced the stored secret.
	if err := n.resealDevice(ctx, n.newResealer(present, present)); err != nil {
		return fmt.Errorf("node: reseal: nothing was changed: %w", err)
	}
	content, err := encodeResealFile(present, next)
	if err != nil {
		return err
	}
	return n.local.Files().Write(preparedResealFile, content)
}

// checkCanReseal returns an error if the node is not running unsealed, or next is not a usable new secret.
func (n *Node) checkCanReseal(present, next *secret.Bytes) error {
	switch {
	case n.local.Context().Err() != nil:
		return replog.ErrClosed
	case n.Sealed() != nil:
		return n.Sealed()
	case next.Len() != secret.KeySize:
		return local.Malformed("the new seal secret must be %d bytes long", secret.KeySize)
	case next.Equal(present):
		return local.Malformed("the new seal secret must differ from the current one")
	}
	return nil
}

// beginReseal verifies present and writes the reseal file, unless an earlier attempt has written it. It returns
// a copy of the former secret, which the caller must wipe. If the change to next is already complete, it
// returns nil without verifying present.
func (n *Node) beginReseal(present, next *secret.Bytes) (*secret.Bytes, error) {
	former, err := n.verifyReseal(present, next)
	if err != nil || former != nil || n.local.SealSecretEquals(next) {
		return former, err
	}
	if err := n.writeResealFile(present, next); err != nil {
		return nil, err
	}
	return present.Clone(), nil
}

// verifyReseal checks that present is the secret to be replaced, unless the change to next is complete. If that change
// has begun and is unfinished, it returns a copy of the former secret, which the caller must wipe.
func (n *Node) verifyReseal(present, next *secret.Bytes) (*secret.Bytes, error) {
	former, err := readFormerSeal(n.local.Files(), next)
	if errors.Is(err, local.ErrSealed) {
		return nil, &fsm.Error{Code: fsm.Conflict,
			Message: "an earlier change to a different seal secret is unfinished: repeat that reseal first"}
	}
	if err != nil {
		return nil, err
	}
	wrongSecretErr := &fsm.Error{Code: fsm.NotAllowed,
		Message: "the secret supplied as the current seal secret is incorrect: nothing was changed"}
	if former != nil { // a retry of an unfinished change
		if !former.Equal(present) {
			former.Wipe()
			return nil, wrongSecretErr
		}
		return former, nil
	}
	if n.local.SealSecretEquals(next) { // a retry of a completed change
		return nil, nil
	}
	if !n.local.SealSecretEquals(present) {
		return nil, wrongSecretErr
	}
	return nil, nil
}

func encodeResealFile(present, next *secret.Bytes) ([]byte, error) {
	box, err := secret.NewBox(next, resealPurpose)
	if err != nil {
		return nil, err
	}
	content := []byte(resealMagic)
	present.With(func(p []byte) { content = append(content, box.Seal(p, []byte(resealMagic))...) })
	return content, nil
}

// writeResealFile clears the time at which a copy of present was verified, and then writes the reseal file.
// If either step fails, it tries to undo both.
func (n *Node) writeResealFile(present, next *secret.Bytes) error {
	content, err := encodeResealFile(present, next)
	if err != nil {
		return err
	}
	verifiedAt := n.sealCopyVerifiedAt.Load()
	rollBack := func(cause error) error {
		undoErr := n.undoBeginReseal(verifiedAt)
		return operr.Wrap(errors.Join(cause, undoErr), "reseal: nothing was changed")
	}
	if err := n.clearSealCopyTime(); err != nil {
		return rollBack(err)
	}
	if err := n.local.Files().Write(resealFile, content); err != nil {
		return rollBack(err) // a write that fails to sync the directory leaves its file behind
	}
	return nil
}

// undoBeginReseal removes the reseal file, and then restores the time at which a copy of the present secret was
// verified. It must not be called once anything has been re-encrypted.
func (n *Node) undoBeginReseal(verifiedAt *time.Time) error {
	if err := n.local.Files().Remove(resealFile); err != nil {
		return fmt.Errorf("keep both secrets, because the next start may still require the new seal secret: %w", err)
	}
	return n.saveSealCopyTime(verifiedAt)
}

// readFormerSeal decrypts the reseal file with seal and returns the former secret. It returns nil if no reseal
// is in progress. The error wraps [local.ErrSealed] if seal is not the new secret or the file is damaged.
func readFormerSeal(f datadir.Files, seal *secret.Bytes) (*secret.Bytes, error) {
	return decryptResealFile(f, resealFile, seal)
}

// readFormerSealAtStartup is like [readFormerSeal], but also returns the former secret if seal is the new secret of a
// change that was only prepared.
func readFormerSealAtStartup(f datadir.Files, seal *secret.Bytes) (*secret.Bytes, error) {
	former, err := readFormerSeal(f, seal)
	if former != nil || err != nil {
		return former, err
	}
	former, err = decryptResealFile(f, preparedResealFile, seal)
	if errors.Is(err, local.ErrSealed) { // seal may be the present secret
		return nil, nil
	}
	return former, err
}

func decryptResealFile(f datadir.Files, name string, seal *secret.Bytes) (*secret.Bytes, error) {
	content, err := f.Read(name)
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
		return nil, fmt.Errorf(
			"%w: a change of the seal secret is unfinished, and the supplied secret is not the new one: "+
				"supply the new seal secret, and configure the node to read it at start-up",
			local.ErrSealed)
	}
	return secret.Take(former), nil
}

// reseal re-encrypts the device and the files of a running node. Each component replaces its file and its
// in-memory encryption key together, so all components keep working if a later step fails.
func (n *Node) reseal(ctx context.Context, r *local.Resealer) error {
	if err := n.resealDevice(ctx, r); err != nil {
		return err
	}
	for _, step := range []func(*local.Resealer) error{
		n.pins.Reseal, // the pinned operators
		n.shares.Journal.Reseal, n.shares.Reseal, n.device.RejectedPINs().Reseal,
	} {
		if err := step(r); err != nil {
			return err
		}
	}
	if err := n.local.FinishReseal(r); err != nil {
		return err
	}
	return n.removeResealFiles()
}

// removeResealFiles ends a reseal. The reseal file goes last, so that an interrupted removal is repeated.
func (n *Node) removeResealFiles() error {
	files := n.local.Files()
	if _, err := files.Read(preparedResealFile); !errors.Is(err, fs.ErrNotExist) {
		if err := n.eraseResealFile(preparedResealFile); err != nil {
			return err
		}
	}
	return n.eraseResealFile(resealFile)
}

// eraseResealFile also overwrites the file. Otherwise the new secret and the disk's free blocks would yield the former
// secret, and with it every share that those blocks retain.
func (n *Node) eraseResealFile(name string) error {
	if n.config.Memory != nil {
		return n.local.Files().Remove(name)
	}
	return datadir.Dir(n.config.Dir).Erase(n.local.Files(), name)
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

// resumeReseal finishes an interrupted reseal from former to seal while the node starts. It opens the device,
// and returns the node's identity (its ID and node key).
func (n *Node) resumeReseal(ctx context.Context, former, seal *secret.Bytes) (local.Identity, error) {
	identity, err := readIdentityDuringReseal(n.local.Files(), former, seal)
	if err != nil {
		return local.Identity{}, err
	}
	if _, err := n.local.Files().Read(resealFile); errors.Is(err, fs.ErrNotExist) { // the change was only prepared
		if err := n.writeResealFile(former, seal); err != nil {
			return local.Identity{}, err
		}
	}
	// The device may be sealed under either secret.
	if err := n.openDevice(ctx, seal); err != nil {
		if formerErr := n.openDevice(ctx, former); formerErr != nil {
			return local.Identity{}, fmt.Errorf("%w; opening the device with the previous seal secret also failed: %v",
				err, formerErr)
		}
	}
	r := n.newResealer(former, seal)
	r.NodeID = identity.Node
	if err := n.resealAtStartup(ctx, r); err != nil {
		closeErr := n.closeOpenedDevice()
		return local.Identity{}, errors.Join(operr.Wrap(err, "reseal"), closeErr)
	}
	n.local.Logger().Info("reseal: completed an interrupted change of the seal secret")
	return identity, nil
}

// resealAtStartup is like [Node.reseal], but works directly on the files, because the components that own them
// do not exist yet.
func (n *Node) resealAtStartup(ctx context.Context, r *local.Resealer) error {
	if err := n.resealDevice(ctx, r); err != nil {
		return err
	}
	for _, step := range []func(*local.Resealer) error{
		approval.ResealOperatorsFile, share.ResealReleases, share.ResealShares, device.ResealRejectedPINs,
		(*local.Resealer).ResealIdentity,
	} {
		if err := step(r); err != nil {
			return err
		}
	}
	return n.removeResealFiles()
}

// readIdentityDuringReseal decrypts the identity file with the new secret, and falls back to the former one.
func readIdentityDuringReseal(f datadir.Files, former, seal *secret.Bytes) (local.Identity, error) {
	var identity local.Identity
	var err error
	for _, s := range []*secret.Bytes{seal, former} {
		box, boxErr := secret.NewBox(s, local.NodeKeyPurpose)
		if boxErr != nil {
			return local.Identity{}, boxErr
		}
		identity, err = local.ReadIdentity(f, box)
		if !errors.Is(err, local.ErrSealed) {
			break
		}
	}
	return identity, err
}

func (n *Node) newResealer(former, next *secret.Bytes) *local.Resealer {
	return &local.Resealer{Files: n.local.Files(), Logger: n.local.Logger(), NodeID: n.local.ID(),
		OldSecret: former, NewSecret: next}
}
