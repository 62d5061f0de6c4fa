package local

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/hostlog"
	"github.com/keycustodian/keycustodian/node/internal/operr"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// ProposeRetryDelay is the delay before a failed proposal is retried.
const ProposeRetryDelay = 50 * time.Millisecond

// NewRequestID returns a random request ID. The state machine remembers the request IDs of the
// commands that it has recently applied, which makes it safe to retry a command.
func NewRequestID() (id fsm.RequestID) {
	rand.Read(id[:])
	return id
}

// Actor returns the actor for commands that this node proposes on its own behalf. An actor names
// the requester of a command and the node that proposed it.
func (n *Node) Actor() fsm.Actor { return fsm.Actor{Who: n.Fingerprint(), Node: n.ID()} }

// ProposeAsSelf calls [Node.Propose] with a command that has the given body, a new request ID, and
// this node as its actor.
func (n *Node) ProposeAsSelf(ctx context.Context, body fsm.Body) (fsm.Result, error) {
	return n.Propose(ctx, fsm.Command{Header: fsm.Header{Request: NewRequestID(), Actor: n.Actor()}, Body: body})
}

// Propose appends a command to the replicated log, and waits until it has been applied on this
// node. The log is the node's own Raft log or, for some embedded nodes, the log of the host program.
// Propose retries transient failures (see [isRetryableProposeError]) until ctx is done.
//
// If the node has required audit sinks, Propose also waits until they have the command's audit record.
// Maintenance commands, which keep the cluster itself running ([fsm.IsMaintenance]), are exempt.
//
// If the command is too new for a cluster that is still below [fsm.MinLiveVersion], Propose first raises the cluster
// to that version. It fails with [fsm.WrongState] if a member prevents that.
//
// Callers distinguish these errors:
//
//   - An [*fsm.Error] means that the state machine, or the leader's validation, rejected the command.
//   - [replog.ErrOutcomeUnknown] means that the command may have been applied, or may be applied later.
//   - [replog.ErrNotAppended], if the error is not also ErrOutcomeUnknown, means that the command
//     did not reach the log.
//   - [replog.ErrHostRestored] means that the host program's log was rolled back, so changes are refused.
//   - [ErrNoCluster] means that the node has no log yet.
func (n *Node) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if err := n.raiseToFloorFor(ctx, command); err != nil {
		return fsm.Result{}, err
	}
	if !fsm.IsMaintenance(command.Body) {
		return n.proposeAudited(ctx, command)
	}
	return n.proposeWithRetry(ctx, command)
}

// proposeWithRetry implements [Node.Propose], apart from auditing.
func (n *Node) proposeWithRetry(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	m := n.membership.Load()
	if m == nil {
		return fsm.Result{}, ErrNoCluster
	}
	if err := n.FencedErr(); err != nil {
		return fsm.Result{}, replog.WrapNotAppended(err)
	}
	encoded, err := fsm.Encode(command)
	if err != nil {
		return fsm.Result{}, operr.Wrap(err, "propose")
	}

	maybeAppended := false // some attempt had an unknown outcome
	for {
		requestedAt := n.freshness.timestamp()
		applied, err := m.Log.Propose(ctx, encoded)
		if err == nil {
			// Like a successful LatestView, a commit proves that the local state was up to date at
			// requestedAt. Record that for Node.ViewAge.
			n.freshness.recordConfirmation(requestedAt)
			return n.resultOf(ctx, applied)
		}

		// The leader validates a command before appending it, and may reject it at that point.
		var fsmErr *fsm.Error
		if errors.As(err, &fsmErr) {
			return fsm.Result{}, n.addFreshClockWarnings(ctx, fsmErr)
		}
		if isInitResultLost(command, err) {
			return fsm.Result{}, operr.Wrap(err, "propose")
		}

		maybeAppended = maybeAppended || errors.Is(err, replog.ErrOutcomeUnknown)
		if isRetryableProposeError(err) && ctx.Err() == nil {
			select {
			case <-time.After(ProposeRetryDelay):
				continue
			case <-ctx.Done():
			}
		}

		// Even if the last attempt was not appended, an earlier one may still be committed.
		if maybeAppended && !errors.Is(err, replog.ErrOutcomeUnknown) {
			err = errors.Join(replog.ErrOutcomeUnknown, err)
		}
		return fsm.Result{}, operr.Wrap(err, "propose")
	}
}

// isInitResultLost reports whether command creates the cluster, and failed because the host program did not
// return its result.
//
// A host program applies each entry of its log, and must pass the state machine's result back to the node.
// If it does not, the outcome is unknown, and the command is normally retried. But if that happens to the
// cluster's very first command, the program probably has a bug, and every retry would fail too.
func isInitResultLost(command fsm.Command, err error) bool {
	_, isInit := command.Body.(*fsm.Init)
	return isInit && errors.As(err, new(*hostlog.ResultError))
}

// isRetryableProposeError reports whether an attempt that failed with err should be retried. A
// missing leader is final, because the log has already waited for as long as an election might succeed.
// A disk failure is final too.
func isRetryableProposeError(err error) bool {
	if errors.Is(err, replog.ErrNoLeader) || errors.Is(err, replog.ErrDisk) {
		return false
	}
	return errors.Is(err, replog.ErrOutcomeUnknown) || errors.Is(err, replog.ErrNotAppended)
}

// resultOf extracts the state machine's result from an applied command. If the state machine
// rejected the command, resultOf also returns the rejection as an error.
func (n *Node) resultOf(ctx context.Context, applied replog.AppliedCommand) (fsm.Result, error) {
	result, ok := applied.Result.(fsm.Result)
	if !ok {
		return fsm.Result{}, fmt.Errorf("node: propose: %w: internal error: the state machine returned %T",
			replog.ErrOutcomeUnknown, applied.Result)
	}
	if result.Err != nil {
		return result, n.addFreshClockWarnings(ctx, result.Err)
	}
	return result, nil
}

// View returns an immutable view of the local state, which may lag behind the cluster. If the node
// is in no cluster, the view is empty.
func (n *Node) View() *fsm.View {
	if m := n.membership.Load(); m != nil {
		return m.State.State()
	}
	return emptyView
}

// emptyView is the state of a node that is in no cluster. Views are immutable, so all nodes can
// share it.
var emptyView = fsm.New().State()

// LatestView performs a linearisable read: it returns a view that contains every command that any
// member had acknowledged before the call. This requires a quorum. On success, it also resets
// [Node.ViewAge].
func (n *Node) LatestView(ctx context.Context) (*fsm.View, error) {
	m, err := n.Membership()
	if err != nil {
		return nil, err
	}
	requestedAt := n.freshness.timestamp()
	if _, err := m.Log.ReadBarrier(ctx); err != nil {
		return nil, operr.Wrap(err, "consistent read")
	}
	n.freshness.recordConfirmation(requestedAt)
	return m.State.State(), nil
}
