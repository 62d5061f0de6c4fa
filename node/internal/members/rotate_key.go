package members

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// This file rotates the node key, with which a node authenticates itself to the other members. The
// member table of the replicated state decides which key is valid. A rotation has four steps, and the
// node's [local.Identity] on disk records the progress, so that the rotation survives a crash:
//
//  1. The node generates a key and stores it as NextKey.
//  2. It commits an [fsm.MemberRotateKey] command, which is signed with both keys.
//  3. Once the member table lists the new key, Key becomes PreviousKey, and NextKey becomes Key.
//  4. Once every other member has saved the new key, the node discards PreviousKey.
//
// PreviousKey is needed because a member that lags behind admits only the old key, and may depend on
// this very node to send it the log entry with the new one.

// keyReconcileInterval is how often the node tries to continue an unfinished rotation. It also tries
// after each change of the member table.
const keyReconcileInterval = time.Second

// MethodSavedKey is the RPC method that returns the key that a member has saved on its disk for the
// caller. The response is a [savedKeyResponse].
const MethodSavedKey = "member.known-key"

// A savedKeyResponse is the response of [MethodSavedKey].
type savedKeyResponse struct {
	// Fingerprint is the caller's key in the responding member's [MemberListFile], or zero if the
	// caller is not listed there.
	Fingerprint dkek.Fingerprint `cbor:"1,keyasint"`
}

// RotateNodeKey replaces this node's key, and returns the fingerprint of the new one. It performs the
// first three steps of a rotation, and leaves the last to [Manager.reconcileKey]. If an earlier
// attempt has left a NextKey, it continues with that key.
//
// It fails while some member has not saved the key of the previous rotation. After an error that
// wraps [replog.ErrOutcomeUnknown], the node finishes the rotation in the background.
func (m *Manager) RotateNodeKey(ctx context.Context) (dkek.Fingerprint, error) {
	if err := m.node.SealedErr(); err != nil { // the node has not unlocked its secrets yet
		return dkek.Fingerprint{}, err
	}
	if _, err := m.node.Membership(); err != nil { // the node is in no cluster
		return dkek.Fingerprint{}, err
	}
	if err := m.node.AuditErr(); err != nil { // the rotation could not be audited
		return dkek.Fingerprint{}, replog.WrapNotAppended(err) // tells the caller that nothing was committed
	}
	m.rotateMu.Lock()
	defer m.rotateMu.Unlock()

	// The identity stores only one previous key, so the previous rotation must be complete.
	if identity := m.node.Identity(); identity.PreviousKey != nil {
		if err := m.dropPreviousKey(ctx); err != nil {
			return dkek.Fingerprint{}, &fsm.Error{
				Code: fsm.WrongState,
				Message: "the previous rotation of the node key must first reach every member (start or remove any " +
					"that are down): " + hints.Explain(err),
			}
		}
	}

	isNewRotation := m.node.Identity().NextKey == nil
	if isNewRotation {
		nextKey, err := local.GenerateNodeKey()
		if err != nil {
			return dkek.Fingerprint{}, err
		}
		if err := m.saveNextKey(nextKey); err != nil {
			return dkek.Fingerprint{}, fmt.Errorf("node: rotate key: nothing was changed: %w", err)
		}
	}
	if err := m.node.Failpoint(ctx, "next key written"); err != nil { // tests can interrupt the node here
		return dkek.Fingerprint{}, err
	}

	if err := m.finishRotationLocked(ctx); err != nil {
		// After a definite failure, discard the new key, or reconcileKey would retry the rotation. But if
		// the rotation may yet be committed, the node will need that key. That is possible if an earlier
		// attempt created the key, if the outcome is unknown, or if ctx is done.
		mayYetCommit := !isNewRotation || errors.Is(err, replog.ErrOutcomeUnknown) || ctx.Err() != nil
		if !mayYetCommit {
			discardErr := m.saveNextKey(nil)
			err = errors.Join(err, discardErr)
		}
		return dkek.Fingerprint{}, fmt.Errorf("node: rotate key: %w", err)
	}
	// Success is reported only once the rotation's audit record has been delivered.
	fingerprint := m.node.Fingerprint()
	auditErr := m.node.AwaitAudit(ctx)
	return fingerprint, auditErr
}

// saveNextKey persists key as the NextKey of the node's identity. A nil key discards NextKey.
func (m *Manager) saveNextKey(key *local.NodeKey) error {
	return m.node.UpdateIdentity(func(identity *local.Identity) (changed bool) {
		identity.NextKey = key
		return true
	})
}

// finishRotationLocked commits the rotation to NextKey, unless an earlier attempt has done so, and
// makes NextKey the current key. The caller must hold m.rotateMu.
func (m *Manager) finishRotationLocked(ctx context.Context) error {
	view, err := m.node.LatestView(ctx)
	if err != nil {
		return err
	}
	if err := m.adoptNextKeyIfCommitted(view); err != nil {
		return err
	}
	identity := m.node.Identity() // read once, because reconcileKey may adopt NextKey at any time
	if identity.NextKey == nil {
		return nil // the rotation was already committed
	}

	// The old key's signature authorises the rotation. The new key's signature proves that this node
	// possesses that key.
	signed, err := fsm.SignStatement(identity.Key.Signer, fsm.DomainRotate, &fsm.RotateStatement{
		Cluster: m.node.ClusterID(),
		Node:    m.node.ID(),
		Old:     identity.Key.Fingerprint,
		Public:  identity.NextKey.SPKI,
	})
	if err != nil {
		return err
	}
	possession, err := fsm.SignMessage(identity.NextKey.Signer, fsm.DomainRotate, signed.Statement)
	if err != nil {
		return err
	}

	if _, err := m.node.ProposeAsSelf(ctx, &fsm.MemberRotateKey{Signed: signed, Possession: possession}); err != nil {
		return err
	}
	if err := m.node.Failpoint(ctx, "rotation committed"); err != nil {
		return errors.Join(replog.ErrOutcomeUnknown, err)
	}
	return m.adoptNextKeyIfCommitted(m.node.View())
}

// adoptNextKeyIfCommitted makes NextKey the current key if view lists it as this node's key.
//
// It can fail only after the rotation has been committed, so an error wraps [replog.ErrOutcomeUnknown].
// NextKey is then this node's only valid key, and must not be discarded.
func (m *Manager) adoptNextKeyIfCommitted(view *fsm.View) error {
	self, ok := view.Member(m.node.ID())
	if !ok {
		return nil
	}
	err := m.node.UpdateIdentity(func(identity *local.Identity) (changed bool) {
		if identity.NextKey == nil || identity.NextKey.Fingerprint != self.Fingerprint {
			return false
		}
		// identity is a shallow copy of the current identity, so append must not write to their shared array.
		identity.PastPublicKeys = append(slices.Clip(identity.PastPublicKeys), identity.Key.SPKI)
		identity.PreviousKey = identity.Key
		identity.Key = identity.NextKey
		identity.NextKey = nil
		m.node.Logger().Info("rotated the node key", "fingerprint", identity.Key.Fingerprint)
		return true
	})
	if err != nil {
		return replog.WrapOutcomeUnknown(
			fmt.Errorf("the cluster has accepted the new node key, and this node will retry switching to it: %w", err))
	}
	return nil
}

// dropPreviousKey discards PreviousKey if every other member confirms that it has saved the current
// key. It needs a quorum. If members do not confirm, the error names them.
//
// It is not enough that a member has applied the rotation. After a crash, that member may restart with a
// state from before the rotation. Until it has caught up, it admits the keys in its [MemberListFile], so
// the new key must be in that file.
func (m *Manager) dropPreviousKey(ctx context.Context) error {
	view, err := m.node.LatestView(ctx) // just after a start, the local state may be missing members
	if err != nil {
		return err
	}

	currentKey := m.node.CurrentKey().Fingerprint
	var unconfirmed []string
	for member := range view.Members() {
		if member.ID == m.node.ID() {
			continue
		}
		var saved savedKeyResponse
		callCtx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(memberCallTimeout))
		err := m.node.CallMember(callCtx, member.ID, MethodSavedKey, local.Empty{}, &saved)
		cancel()
		if err != nil || saved.Fingerprint != currentKey {
			unconfirmed = append(unconfirmed, member.Name)
		}
	}
	if len(unconfirmed) > 0 {
		return fmt.Errorf("the new node key has not been confirmed by %s", strings.Join(unconfirmed, ", "))
	}

	return m.node.UpdateIdentity(func(identity *local.Identity) bool {
		changed := identity.PreviousKey != nil
		identity.PreviousKey = nil
		return changed
	})
}

// startKeyReconciler registers the handler for [MethodSavedKey], and starts a goroutine that calls
// [Manager.reconcileKey] repeatedly.
func (m *Manager) startKeyReconciler(membership *local.Membership) {
	local.Handle(m.node, MethodSavedKey,
		func(_ context.Context, from *fsm.Member, _ local.Empty) (savedKeyResponse, error) {
			return savedKeyResponse{m.Directory.savedFingerprint(from.ID)}, nil
		})
	m.node.StartChangeLoop(membership.State.Watch(fsm.TableMembers), keyReconcileInterval, func(ctx context.Context) {
		if err := m.reconcileKey(ctx); err != nil && ctx.Err() == nil {
			m.node.Logger().Debug("the rotation of the node key is not finished, will retry", "reason", err)
		}
	})
}

// reconcileKey continues an unfinished rotation, if there is one. The rotation may have been started
// by an earlier process.
func (m *Manager) reconcileKey(ctx context.Context) error {
	if identity := m.node.Identity(); identity.NextKey == nil && identity.PreviousKey == nil {
		return nil
	}
	// Adopting a committed key needs no quorum, and need not wait for RotateNodeKey to return.
	if err := m.adoptNextKeyIfCommitted(m.node.View()); err != nil {
		return err
	}

	if !m.rotateMu.TryLock() {
		return nil // RotateNodeKey is running
	}
	defer m.rotateMu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(ceremony.PeerCallTimeout))
	defer cancel()
	if m.node.Identity().NextKey != nil {
		return m.finishRotationLocked(ctx)
	}
	return m.dropPreviousKey(ctx)
}
