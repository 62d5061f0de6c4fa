package replog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// AppendAsLeader stamps the command and gives it to Raft, at the leader.
func (l *Raft) AppendAsLeader(ctx context.Context, command []byte) (AppliedCommand, error) {
	if err := l.checkMayAppend(ctx); err != nil {
		return AppliedCommand{}, WrapNotAppended(err)
	}
	command, err := l.stampAndValidate(ctx, command)
	if err != nil {
		return AppliedCommand{}, err
	}
	if len(command) > MaxCommandSize {
		return AppliedCommand{}, &RefusedError{Cause: fmt.Errorf("%w: %d bytes, at most %d", ErrTooLarge, len(command), MaxCommandSize)}
	}
	future := &FutureWaiter[raft.ApplyFuture]{}
	if err := future.StartAndWait(ctx, &l.futureGate, func() raft.ApplyFuture { return l.batcher.submitAndWait(command) }); err != nil {
		return AppliedCommand{}, l.classifyAppendError(err)
	}
	l.transferGuard.resetRefusals()
	result := future.Future.Response()
	if stopped, ok := result.(NotAppliedResult); ok {
		return AppliedCommand{}, WrapOutcomeUnknown(stopped.Cause)
	}
	return AppliedCommand{Index: future.Future.Index(), Result: result}, nil
}

// stampAndValidate calls Stamp. A refusal counts only if the state had every committed entry: a follower may have applied such an
// entry already, and shown it to the caller.
func (l *Raft) stampAndValidate(ctx context.Context, command []byte) ([]byte, error) {
	if l.config.Stamp == nil {
		return command, nil
	}
	leadership, committed, applied := l.leaderTerm.Load(), l.raft.CommitIndex(), l.AppliedIndex()
	stamped, err := l.config.Stamp(command, time.Now())
	if err != nil && leadership == nil && ctx.Value(takeoverKey{}) == nil {
		return nil, WrapNotAppended(l.notLeaderError())
	}
	if err != nil && leadership != nil && applied < leadership.applyTarget(committed) {
		if err := l.WaitApplied(ctx, leadership.applyTarget(committed)); err != nil {
			return nil, WrapNotAppended(err)
		}
		stamped, err = l.config.Stamp(command, time.Now())
	}
	if err != nil {
		return nil, &RefusedError{Cause: err}
	}
	return stamped, nil
}

// submitToRaft gives a command to Raft. Only batches calls it.
func (l *Raft) submitToRaft(command []byte) raft.ApplyFuture {
	return l.raft.Apply(command, l.config.RequestTimeout)
}

// checkMayAppend fails if this node has stopped, does not lead, or has not finished taking over. Only
// Gained may append while this node takes over.
func (l *Raft) checkMayAppend(ctx context.Context) error {
	if err := l.Err(); err != nil {
		return err
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	if l.raft.State() != raft.Leader {
		return l.notLeaderError()
	}
	if !l.IsLeader() && ctx.Value(takeoverKey{}) == nil {
		return ErrTakingOver
	}
	return nil
}

// ErrTakingOver says that a new leader is not ready for commands yet.
var ErrTakingOver = errors.New("the leader is still taking over")

// classifyAppendError says what Raft's error means for the command. Unless an error is known to come
// before the append, the outcome is unknown: a disk that failed may have written the command, and
// a deposed leader may have sent it.
func (l *Raft) classifyAppendError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader):
		return WrapNotAppended(l.notLeaderError())
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return WrapNotAppended(err)
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		if l.transferGuard.recordRefusal(time.Now(), l.config.HeartbeatTimeout) {
			l.fail(fmt.Errorf("node: leadership transfer never ended: this leader refuses every write: start it again"))
		}
		return WrapNotAppended(err)
	}
	return WrapOutcomeUnknown(err)
}

func (l *Raft) notLeaderError() error {
	leader, _ := l.Leader()
	return &NotLeaderError{Leader: leader}
}

// FutureWaiter waits for a future of Raft until the caller's own deadline. Raft's timeout only bounds
// the wait for a place in its queue.
type FutureWaiter[F raft.Future] struct{ Future F }

// StartAndWait calls start and waits for its future, or for the end of ctx. The gate stays entered until the future ends.
// p.Of may be read only if Wait returns nil.
func (p *FutureWaiter[F]) StartAndWait(ctx context.Context, gate *wait.Gate, start func() F) error {
	if !gate.Enter() {
		return WrapNotAppended(ErrClosed)
	}
	done := make(chan error, 1)
	go func() {
		defer gate.Leave()
		p.Future = start()
		done <- p.Future.Error()
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
