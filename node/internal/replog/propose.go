package replog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file appends commands on the leader.
//
// A newly elected leader first performs a takeover, in which it applies the entries of earlier terms. From then until
// its leadership ends, l.leaderTerm is set.

// AppendAsLeader implements [RouterBackend]. It timestamps and validates the command, appends it to
// the log, and waits until this node has applied it. This node must be the leader.
//
// The error indicates what became of the command:
//
//   - [ErrNotAppended]: the command is not in the log, and may be retried.
//   - [RefusedError]: the command is invalid or too large, and is not in the log.
//   - [ErrOutcomeUnknown]: the command may have been committed, or may still be.
func (l *Raft) AppendAsLeader(ctx context.Context, command []byte) (AppliedCommand, error) {
	if err := l.checkMayAppend(ctx); err != nil {
		return AppliedCommand{}, WrapNotAppended(err)
	}
	command, err := l.stampAndValidate(ctx, command)
	if err != nil {
		return AppliedCommand{}, err
	}
	if len(command) > MaxCommandSize {
		return AppliedCommand{}, &RefusedError{
			Cause: fmt.Errorf("%w: %d bytes, but the limit is %d", ErrTooLarge, len(command), MaxCommandSize),
		}
	}

	waiter := &FutureWaiter[raft.ApplyFuture]{}
	submit := func() raft.ApplyFuture { return l.batcher.submitAndWait(command) }
	if err := waiter.StartAndWait(ctx, &l.futureGate, submit); err != nil {
		return AppliedCommand{}, l.handleAppendError(err)
	}
	// The write succeeded, so no leadership transfer is stuck (see handleAppendError).
	l.transferGuard.resetRefusals()

	result := waiter.Future.Response()
	if notApplied, ok := result.(NotAppliedResult); ok {
		// The command is committed, but this node's state machine has stopped and has no result.
		return AppliedCommand{}, WrapOutcomeUnknown(notApplied.Cause)
	}
	return AppliedCommand{Index: waiter.Future.Index(), Result: result}, nil
}

// stampAndValidate returns the command as stamped by [RaftConfig.Stamp], which adds the leader's time
// and validates the command against the leader's state.
//
// A follower can apply a committed entry before the leader does, and then propose a command that
// depends on that entry. Stamp would wrongly reject the command. So if Stamp fails while the leader
// has committed entries left to apply, the leader applies them and calls Stamp once more.
func (l *Raft) stampAndValidate(ctx context.Context, command []byte) ([]byte, error) {
	if l.config.Stamp == nil {
		return command, nil
	}
	// Read these before calling Stamp, to determine afterwards whether it may have seen a stale state.
	leadership := l.leaderTerm.Load()
	commitIndex := l.raft.CommitIndex()
	appliedIndex := l.AppliedIndex()
	stamped, stampErr := l.config.Stamp(command, time.Now())
	if stampErr == nil {
		return stamped, nil
	}

	if leadership == nil {
		// This node's leadership has just ended, so its state may be stale and the caller should try
		// the next leader.
		return nil, WrapNotAppended(l.notLeaderError())
	}
	// target is the applied index at which the state includes every entry up to commitIndex.
	target := leadership.applyTarget(commitIndex)
	if appliedIndex >= target {
		return nil, &RefusedError{Cause: stampErr} // the state was current, so the rejection is final
	}

	if err := l.WaitApplied(ctx, target); err != nil {
		return nil, WrapNotAppended(err)
	}
	stamped, err := l.config.Stamp(command, time.Now())
	if err != nil {
		return nil, &RefusedError{Cause: err}
	}
	return stamped, nil
}

// submitToRaft enqueues a command in Raft. It is called only by l.batcher, which groups concurrent
// commands so that they share a disk write.
func (l *Raft) submitToRaft(command []byte) raft.ApplyFuture {
	return l.raft.Apply(command, l.config.RequestTimeout)
}

// checkMayAppend returns an error if the log has stopped, ctx is done, or this node is not a leader
// that is ready for commands. A newly elected leader is not ready until it has completed its
// takeover.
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
	// Unlike Raft's state, IsLeader is true only once the takeover is complete.
	if !l.IsLeader() {
		return ErrTakingOver
	}
	return nil
}

// ErrTakingOver means that a newly elected leader is not ready for commands yet.
var ErrTakingOver = errors.New("the newly elected leader is not ready yet")

// handleAppendError converts the error of an attempt to append an entry into [ErrNotAppended] or
// [ErrOutcomeUnknown]. The outcome is unknown unless Raft is known to return err before it appends:
// a write that failed may still have reached the disk, and a deposed leader may already have
// replicated the entry.
//
// Raft refuses writes during a leadership transfer, and a bug can keep a transfer in progress for ever.
// If the refusals last longer than a transfer should, handleAppendError also stops the log, since
// only a restart can help.
func (l *Raft) handleAppendError(err error) error {
	switch {
	case errors.Is(err, errGateClosed):
		return err // already wraps ErrNotAppended
	case errors.Is(err, raft.ErrNotLeader):
		return WrapNotAppended(l.notLeaderError())
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return WrapNotAppended(err)
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		stuck := l.transferGuard.recordRefusal(time.Now(), l.config.HeartbeatTimeout)
		if stuck {
			l.fail(errTransferStuck)
		}
		return WrapNotAppended(err)
	}
	return WrapOutcomeUnknown(err)
}

// notLeaderError returns a [NotLeaderError] that names the current leader, if one is known.
func (l *Raft) notLeaderError() error {
	leader, _ := l.Leader()
	return &NotLeaderError{Leader: leader}
}

// errGateClosed is the error of [FutureWaiter.StartAndWait] if the log is being closed, so that the
// operation was not started.
var errGateClosed = WrapNotAppended(ErrClosed)

// A FutureWaiter waits for a Raft future, subject to a context. The future itself offers no such
// limit: the timeout that Raft's methods accept applies only to enqueuing the request.
type FutureWaiter[F raft.Future] struct{ Future F }

// StartAndWait calls start in a new goroutine, and waits for the future that it returns. It returns
// the future's error, or the cause of ctx if ctx is done first. In the latter case the operation
// continues in the background, so w.Future may be read only if StartAndWait returns nil.
//
// gate counts the operation until the future completes, so that a shutdown can wait for it. If gate
// is already closed, StartAndWait returns [ErrNotAppended] without calling start.
func (w *FutureWaiter[F]) StartAndWait(ctx context.Context, gate *wait.Gate, start func() F) error {
	if !gate.Enter() {
		return errGateClosed
	}
	done := make(chan error, 1)
	go func() {
		defer gate.Leave()
		w.Future = start()
		done <- w.Future.Error()
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
