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

// ProposeRetryDelay is the pause before a proposal is repeated.
const ProposeRetryDelay = 50 * time.Millisecond

// NewRequestID draws a request ID.
func NewRequestID() (id fsm.RequestID) {
	rand.Read(id[:])
	return id
}

// Actor is this node as commands name it.
func (n *Node) Actor() fsm.Actor { return fsm.Actor{Who: n.Fingerprint(), Node: n.ID()} }

// ProposeAsSelf proposes on this node's own behalf.
func (n *Node) ProposeAsSelf(ctx context.Context, body fsm.Body) (fsm.Result, error) {
	return n.Propose(ctx, fsm.Command{Header: fsm.Header{Request: NewRequestID(), Actor: n.Actor()}, Body: body})
}

// Propose commits a command and returns when it is applied here. It repeats the same request
// until ctx ends, unless there is no leader or a disk fails. The error says what became of the
// command: nil, a *fsm.Error that every node agrees on, or an error that wraps
// [ErrOutcomeUnknown] or [ErrNotAppended].
func (n *Node) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	if !fsm.IsMaintenance(command.Body) {
		return n.proposeAudited(ctx, command)
	}
	return n.proposeWithRetry(ctx, command)
}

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
	unknown := false // an earlier try may have been appended
	for {
		asked := n.freshness.timestamp()
		applied, err := m.Log.Propose(ctx, encoded)
		if err == nil {
			n.freshness.recordConfirmation(asked)
			return n.ResultOf(ctx, applied)
		}
		var refused *fsm.Error
		if errors.As(err, &refused) {
			return fsm.Result{}, n.explainRefusal(ctx, refused)
		}
		if _, begins := command.Body.(*fsm.Init); begins && errors.As(err, new(*hostlog.ResultError)) {
			return fsm.Result{}, operr.Wrap(err, "propose") // a program that was never right gives the same answer again
		}
		unknown = unknown || errors.Is(err, replog.ErrOutcomeUnknown)
		repeat := errors.Is(err, replog.ErrOutcomeUnknown) || errors.Is(err, replog.ErrNotAppended)
		if repeat && !errors.Is(err, replog.ErrNoLeader) && !errors.Is(err, replog.ErrDisk) && ctx.Err() == nil {
			select {
			case <-time.After(ProposeRetryDelay):
				continue
			case <-ctx.Done():
			}
		}
		if unknown && !errors.Is(err, replog.ErrOutcomeUnknown) {
			err = errors.Join(replog.ErrOutcomeUnknown, err)
		}
		return fsm.Result{}, operr.Wrap(err, "propose")
	}
}

// ResultOf returns the state's result for an applied command, and the error if the state refused it.
func (n *Node) ResultOf(ctx context.Context, applied replog.AppliedCommand) (fsm.Result, error) {
	result, ok := applied.Result.(fsm.Result)
	if !ok {
		return fsm.Result{}, fmt.Errorf("node: propose: %w: the state answered with %T", replog.ErrOutcomeUnknown, applied.Result)
	}
	if result.Err != nil {
		return result, n.explainRefusal(ctx, result.Err)
	}
	return result, nil
}

// View is the local state as it is now; it may lag behind the cluster's.
func (n *Node) View() *fsm.View {
	if m := n.membership.Load(); m != nil {
		return m.State.State()
	}
	return emptyView
}

// emptyView is the state of a node that is in no cluster. Views never change, so all nodes share it.
var emptyView = fsm.New().State()

// LatestView returns a state that contains everything acknowledged before the call.
func (n *Node) LatestView(ctx context.Context) (*fsm.View, error) {
	m, err := n.Membership()
	if err != nil {
		return nil, err
	}
	asked := n.freshness.timestamp()
	if _, err := m.Log.ReadBarrier(ctx); err != nil {
		return nil, operr.Wrap(err, "consistent read")
	}
	n.freshness.recordConfirmation(asked)
	return m.State.State(), nil
}
