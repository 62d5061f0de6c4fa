package replog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// AppendHere stamps the command and gives it to Raft, at the leader.
func (l *Raft) AppendHere(ctx context.Context, command []byte) (Applied, error) {
	if err := l.mayAppend(ctx); err != nil {
		return Applied{}, NotAppended(err)
	}
	command, err := l.stamp(ctx, command)
	if err != nil {
		return Applied{}, err
	}
	if len(command) > MaxCommand {
		return Applied{}, &RefusedError{Cause: fmt.Errorf("%w: %d bytes, at most %d", ErrTooLarge, len(command), MaxCommand)}
	}
	future := &Pending[raft.ApplyFuture]{}
	if err := future.Wait(ctx, &l.gate, func() raft.ApplyFuture { return l.batches.append(command) }); err != nil {
		return Applied{}, l.appendError(err)
	}
	l.transfer.clear()
	result := future.Of.Response()
	if stopped, ok := result.(StoppedResult); ok {
		return Applied{}, UnknownOutcome(stopped.Cause)
	}
	return Applied{Index: future.Of.Index(), Result: result}, nil
}

// stamp calls Stamp. A refusal counts only if the state had every committed entry: a follower may have applied such an
// entry already, and shown it to the caller.
func (l *Raft) stamp(ctx context.Context, command []byte) ([]byte, error) {
	if l.config.Stamp == nil {
		return command, nil
	}
	leadership, committed, applied := l.leadership.Load(), l.raft.CommitIndex(), l.AppliedIndex()
	stamped, err := l.config.Stamp(command, time.Now())
	if err != nil && leadership == nil && ctx.Value(takingOver{}) == nil {
		return nil, NotAppended(l.notLeader())
	}
	if err != nil && leadership != nil && applied < leadership.visible(committed) {
		if err := l.WaitApplied(ctx, leadership.visible(committed)); err != nil {
			return nil, NotAppended(err)
		}
		stamped, err = l.config.Stamp(command, time.Now())
	}
	if err != nil {
		return nil, &RefusedError{Cause: err}
	}
	return stamped, nil
}

// apply gives a command to Raft. Only batches calls it.
func (l *Raft) apply(command []byte) raft.ApplyFuture {
	return l.raft.Apply(command, l.config.Deadline)
}

// mayAppend fails if this node has stopped, does not lead, or has not finished taking over. Only
// Gained may append while this node takes over.
func (l *Raft) mayAppend(ctx context.Context) error {
	if err := l.Err(); err != nil {
		return err
	}
	if err := context.Cause(ctx); err != nil {
		return err
	}
	if l.raft.State() != raft.Leader {
		return l.notLeader()
	}
	if !l.IsLeader() && ctx.Value(takingOver{}) == nil {
		return ErrTakingOver
	}
	return nil
}

// ErrTakingOver says that a new leader is not ready for commands yet.
var ErrTakingOver = errors.New("the leader is still taking over")

// appendError says what Raft's error means for the command. Unless an error is known to come
// before the append, the outcome is unknown: a disk that failed may have written the command, and
// a deposed leader may have sent it.
func (l *Raft) appendError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader):
		return NotAppended(l.notLeader())
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return NotAppended(err)
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		if l.transfer.stuck(time.Now(), l.config.Heartbeat) {
			l.fail(fmt.Errorf("node: leadership transfer never ended: this leader refuses every write: start it again"))
		}
		return NotAppended(err)
	}
	return UnknownOutcome(err)
}

func (l *Raft) notLeader() error {
	leader, _ := l.Leader()
	return &NotLeaderError{Leader: leader}
}

// Pending waits for a future of Raft until the caller's own deadline. Raft's timeout only bounds
// the wait for a place in its queue.
type Pending[F raft.Future] struct{ Of F }

// Wait calls start and waits for its future, or for the end of ctx. The gate stays entered until the future ends.
// p.Of may be read only if Wait returns nil.
func (p *Pending[F]) Wait(ctx context.Context, gate *wait.Gate, start func() F) error {
	if !gate.Enter() {
		return NotAppended(ErrClosed)
	}
	done := make(chan error, 1)
	go func() {
		defer gate.Leave()
		p.Of = start()
		done <- p.Of.Error()
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
