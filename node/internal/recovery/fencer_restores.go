package recovery

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/transport"
)

// This file fences the members that a [SignedRestore] gives up. Such a member does not know the keys of the nodes that
// joined through the restore, and refuses their peer calls. The notice therefore travels in a join request, which
// anybody may send within strict limits, and which proves the sender's key.

// restoreNoticeToken is the join token that marks a request as a notice. It is public, and admits nobody.
const restoreNoticeToken = "keycustodian v1 restore notice\x00\x00"

// IsRestoreNotice reports whether request must be passed to [Fencer.HandleRestoreNotice].
func IsRestoreNotice(request transport.JoinRequest) bool {
	fingerprint, err := transport.JoinTokenFingerprint([]byte(restoreNoticeToken))
	return err == nil && request.TokenFingerprint == fingerprint
}

// A restoreNotice is the body of a notice.
type restoreNotice struct {
	SignedRestore

	// Rotations has the [fsm.RotateStatement] values that lead from the sender's key in the statement to its current
	// key, oldest first.
	Rotations []fsm.Signed `cbor:"4,keyasint,omitempty"`
}

// isSentBy reports whether peer is the key of node, either in the statement or after m.Rotations.
func (m *restoreNotice) isSentBy(node fsm.RestoreNode, peer dkek.Fingerprint) bool {
	public := node.Public
	for _, signed := range m.Rotations {
		rotation, err := fsm.VerifyRotation(public, signed)
		if err != nil || fsm.FingerprintOf(public) == peer {
			break
		}
		public = rotation.Public
	}
	return fsm.FingerprintOf(public) == peer
}

// rotationsSince returns the rotations of this node's key after the given log index.
func (f *Fencer) rotationsSince(view *fsm.View, index uint64) (rotations []fsm.Signed) {
	for change := range view.MemberChanges(0 /* from the oldest */) {
		isOwnRotation := change.Action == fsm.MemberChangeRotate && change.Node == f.node.ID()
		if isOwnRotation && change.Index > index && change.Signed != nil {
			rotations = append(rotations, *change.Signed)
		}
	}
	return rotations
}

// deliverRestores sends each restore that has taken effect to its lost members, and returns those that responded. It
// sends nothing unless a quorum confirms that the restored cluster is running.
func (f *Fencer) deliverRestores(ctx context.Context) (running []RunningLostMember) {
	accepted, _ := readAcceptedRestores(f.node) // FinishSwitch has logged any damage
	if len(accepted) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, f.node.ScaleTimeout(2*peerQueryTimeout))
	defer cancel()
	view, err := f.node.LatestView(ctx)
	if err != nil {
		return nil
	}

	var mu sync.Mutex // guards running
	var wg sync.WaitGroup
	for _, restore := range accepted {
		if restore.Phase != phaseSwitched && restore.statement.Incarnation != view.Incarnation() {
			continue // the restore was staged, and then abandoned
		}
		msg := restoreNotice{restore.Signed, f.rotationsSince(view, restore.statement.Index)}
		for _, m := range restore.FirstStart.PreviousMembers {
			if _, isMember := view.Member(m.Node); isMember || !slices.Contains(restore.statement.Lost, m.Node) {
				continue
			}
			lost := RunningLostMember{ID: m.Node, Name: m.Node.String(), Addr: local.NormaliseAddress(m.Addr)}
			if removed, ok := view.Removed(m.Node); ok {
				lost.Name = removed.Name
			}
			wg.Go(func() {
				peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: lost.Addr}
				lost.FenceErr = f.sendRestoreNotice(ctx, peer, msg)
				if lost.FenceErr == nil || isFromRunningPeer(lost.FenceErr) {
					mu.Lock()
					defer mu.Unlock()
					running = append(running, lost)
				}
			})
		}
	}
	wg.Wait()
	slices.SortFunc(running, func(a, b RunningLostMember) int { return strings.Compare(a.Name, b.Name) })
	return running
}

func (f *Fencer) sendRestoreNotice(ctx context.Context, peer transport.Peer, msg restoreNotice) error {
	body, err := local.WireEncoder.Marshal(msg)
	if err != nil {
		return err
	}
	_, err = transport.Join(ctx, transport.JoinAttempt{
		Network: f.network, Identity: f.node.CurrentKey().TLS, Seed: peer,
		TokenSecret: []byte(restoreNoticeToken), Body: body,
	})
	return local.FromWireError(err)
}

// HandleRestoreNotice handles the notice in request. It fences this node once a majority of the restore's nodes has
// sent it, and returns nil if the node is fenced. The majority shows that the restore took place, and was not just
// signed.
func (f *Fencer) HandleRestoreNotice(
	ctx context.Context, operators fsm.OperatorSet, request transport.JoinRequest,
) error {
	if f.node.FencedErr() != nil {
		return f.node.Fence() // an earlier call may have failed to persist the fence
	}
	var signed restoreNotice
	if err := local.WireDecoder.Unmarshal(request.Body, &signed); err != nil {
		return errors.New("the notice of a restore is malformed")
	}
	statement, err := signed.verify(operators)
	if err != nil {
		return err
	}
	sender := slices.IndexFunc(statement.Nodes, func(node fsm.RestoreNode) bool {
		return signed.isSentBy(node, dkek.Fingerprint(request.Peer))
	})
	view := f.node.View()
	switch {
	case sender < 0:
		return noticeRefusedError("the sender is not a node of the restore")
	case !slices.Contains(statement.Lost, f.node.ID()):
		return noticeRefusedError("the restore does not declare this node lost")
	case statement.Incarnation <= view.Incarnation():
		return noticeRefusedError("the restore begins incarnation %d, but this node is already in incarnation %d",
			statement.Incarnation, view.Incarnation())
	case f.wasAbandoned(ctx, view, statement):
		return noticeRefusedError("none of the restore's surviving nodes has carried it out")
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	f.received[deliveryKey{string(signed.Statement), statement.Nodes[sender].ID}] = true
	confirmations := 0
	for _, node := range statement.Nodes {
		if f.received[deliveryKey{string(signed.Statement), node.ID}] {
			confirmations++
		}
	}
	if confirmations <= len(statement.Nodes)/2 {
		return noticeRefusedError("only %d of the restore's %d nodes have confirmed that it is running; "+
			"waiting for a majority", confirmations, len(statement.Nodes))
	}
	f.node.Logger().Error("restore: the operators declared this node lost and restored the cluster without it",
		"planned", formatUnixMilli(statement.Time), "reason", statement.Reason)
	return f.node.Fence()
}

// wasAbandoned reports whether statement has surviving nodes, and each of them has since been removed from this node's
// cluster, or still responds as its member. The blank nodes of such a restore must not stop the working cluster.
func (f *Fencer) wasAbandoned(ctx context.Context, view *fsm.View, statement *fsm.RestoreStatement) bool {
	f.node.RefreshReports(ctx, view)
	hasSurvivor := false
	for _, node := range statement.Nodes {
		if node.Joins {
			continue
		}
		hasSurvivor = true
		_, isRemoved := view.Removed(node.ID)
		responds := time.Since(f.node.CachedReport(node.ID).RespondedAt()) < survivorSilence
		if !isRemoved && !responds {
			return false
		}
	}
	return hasSurvivor
}

// survivorSilence is how long a surviving node must not have responded before it counts as restored.
const survivorSilence = 5 * time.Second
