package members

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// keyReconcileInterval is how often an unfinished rotation is continued, in addition to every change of
// the table of members.
const keyReconcileInterval = time.Second

// MethodSavedKey asks a member which key of the caller it has written to its disk.
const MethodSavedKey = "member.known-key"

// savedKeyResponse is the caller's key in the answering node's MemberListFile.
type savedKeyResponse struct {
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

// RotateNodeKey is Node.RotateNodeKey.
func (ms *Manager) RotateNodeKey(ctx context.Context) (dkek.Fingerprint, error) {
	if err := ms.node.SealedErr(); err != nil {
		return dkek.Fingerprint{}, err
	}
	if _, err := ms.node.Membership(); err != nil {
		return dkek.Fingerprint{}, err
	}
	if err := ms.node.AuditErr(); err != nil {
		return dkek.Fingerprint{}, replog.WrapNotAppended(err)
	}
	ms.rotateMu.Lock()
	defer ms.rotateMu.Unlock()
	if who := ms.node.Identity(); who.PreviousKey != nil {
		if err := ms.dropPreviousKey(ctx); err != nil {
			return dkek.Fingerprint{}, &fsm.Error{
				Code:    fsm.WrongState,
				Message: "the key was rotated, and not every member knows it yet: bring it back or remove it: " + err.Error(),
			}
		}
	}
	fresh := ms.node.Identity().NextKey == nil
	if fresh {
		next, err := local.GenerateNodeKey()
		if err != nil {
			return dkek.Fingerprint{}, err
		}
		if err := ms.node.UpdateIdentity(func(who *local.Identity) bool { who.NextKey = next; return true }); err != nil {
			return dkek.Fingerprint{}, fmt.Errorf("node: rotate key: nothing was changed: %w", err)
		}
	}
	if err := ms.node.Failpoint(ctx, "next key written"); err != nil {
		return dkek.Fingerprint{}, err
	}
	err := ms.finishRotationLocked(ctx)
	if err != nil && fresh && !errors.Is(err, replog.ErrOutcomeUnknown) && ctx.Err() == nil {
		err = errors.Join(err, ms.node.UpdateIdentity(func(who *local.Identity) bool { who.NextKey = nil; return true }))
	}
	if err != nil {
		return dkek.Fingerprint{}, fmt.Errorf("node: rotate key: %w", err)
	}
	return ms.node.Fingerprint(), ms.node.AwaitAudit(ctx)
}

// finishRotationLocked commits the change to the next key if that has not happened yet, and makes the
// node use it. The caller holds rotating.
func (ms *Manager) finishRotationLocked(ctx context.Context) error {
	view, err := ms.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if err := ms.adoptNextKeyIfCommitted(view); err != nil || ms.node.Identity().NextKey == nil {
		return err
	}
	who := ms.node.Identity()
	signed, err := fsm.SignStatement(who.Key.Signer, fsm.DomainRotate, &fsm.RotateStatement{
		Cluster: ms.node.ClusterID(), Node: ms.node.ID(), Old: who.Key.Fingerprint, Public: who.NextKey.SPKI,
	})
	if err != nil {
		return err
	}
	possession, err := fsm.SignMessage(who.NextKey.Signer, fsm.DomainRotate, signed.Statement)
	if err != nil {
		return err
	}
	if _, err := ms.node.ProposeAsSelf(ctx, &fsm.MemberRotateKey{Signed: signed, Possession: possession}); err != nil {
		return err
	}
	if err := ms.node.Failpoint(ctx, "rotation committed"); err != nil {
		return errors.Join(replog.ErrOutcomeUnknown, err)
	}
	return ms.adoptNextKeyIfCommitted(ms.node.View())
}

// adoptNextKeyIfCommitted makes the node use the next key if the table of members names it: the table decides
// which key is the node's.
func (ms *Manager) adoptNextKeyIfCommitted(view *fsm.View) error {
	row, ok := view.Member(ms.node.ID())
	if !ok {
		return nil
	}
	return ms.node.UpdateIdentity(func(who *local.Identity) bool {
		if who.NextKey == nil || who.NextKey.Fingerprint != row.Fingerprint {
			return false
		}
		who.PastPublicKeys = append(who.PastPublicKeys[:len(who.PastPublicKeys):len(who.PastPublicKeys)], who.Key.SPKI)
		who.PreviousKey, who.Key, who.NextKey = who.Key, who.NextKey, nil
		ms.node.Logger().Info("the node's key is rotated", "fingerprint", who.Key.Fingerprint)
		return true
	})
}

// dropPreviousKey drops the former key when every member has written down the present one. Its
// error names the members that have not.
func (ms *Manager) dropPreviousKey(ctx context.Context) error {
	view, err := ms.node.LatestView(ctx) // a state that was just started may lack members
	if err != nil {
		return err
	}
	own := ms.node.CurrentKey().Fingerprint
	var missing []string
	for m := range view.Members() {
		if m.ID == ms.node.ID() {
			continue
		}
		var known savedKeyResponse
		call, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
		err := ms.node.CallMember(call, m.ID, MethodSavedKey, local.Empty{}, &known)
		cancel()
		if err != nil || known.Fingerprint != own {
			missing = append(missing, m.Name)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("not known by %s", strings.Join(missing, ", "))
	}
	return ms.node.UpdateIdentity(func(who *local.Identity) bool {
		changed := who.PreviousKey != nil
		who.PreviousKey = nil
		return changed
	})
}

// startKeyReconciler finishes a rotation that an earlier process began, adopts the key that the table of
// members names, and drops the former key when no member needs it.
func (ms *Manager) startKeyReconciler(m *local.Membership) {
	local.Handle(ms.node, MethodSavedKey, func(_ context.Context, from *fsm.Member, _ local.Empty) (savedKeyResponse, error) {
		return savedKeyResponse{ms.Directory.savedFingerprint(from.ID)}, nil
	})
	ms.node.StartChangeLoop(m.State.Watch(fsm.TableMembers), keyReconcileInterval, func(ctx context.Context) {
		if err := ms.reconcileKey(ctx); err != nil && ctx.Err() == nil {
			ms.node.Logger().Debug("the rotation of the node's key is not finished yet", "reason", err)
		}
	})
}

func (ms *Manager) reconcileKey(ctx context.Context) error {
	if who := ms.node.Identity(); who.NextKey == nil && who.PreviousKey == nil {
		return nil
	}
	if err := ms.adoptNextKeyIfCommitted(ms.node.View()); err != nil {
		return err
	}
	if !ms.rotateMu.TryLock() {
		return nil // RotateNodeKey is running
	}
	defer ms.rotateMu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(ceremony.PeerCallTimeout))
	defer cancel()
	if ms.node.Identity().NextKey != nil {
		return ms.finishRotationLocked(ctx)
	}
	return ms.dropPreviousKey(ctx)
}
