package hostlog

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// Propose implements replog.Log. If this node has detected a rollback of the host, it refuses every
// command, so that nothing it has applied is undone and no share is released. It cannot leave that to
// the leader, which may not know of the rollback.
func (l *Log) Propose(ctx context.Context, command []byte) (replog.AppliedCommand, error) {
	current, rolledBackFrom := l.config.Replica.positions()
	// Check only for a rollback that is already recorded, or that the running replica went through. The zero
	// position disables the comparison with the furthest position that this node has ever applied: the
	// replica may still be catching up, and its lag would look like a rollback.
	if err := l.rollback.check(current, replog.Position{}, rolledBackFrom); err != nil {
		// A new incarnation may already have been committed. ReadBarrier catches up and repeats the check.
		if _, barrierErr := l.ReadBarrier(ctx); barrierErr != nil {
			return replog.AppliedCommand{}, wrapStateError(barrierErr)
		}
	}
	applied, err := l.Router.Propose(ctx, command)
	// After a refused connection, nothing was sent. Either the leader's process has exited, and the host
	// will soon elect another leader, or only its custodian has. A read barrier distinguishes the two.
	if errors.Is(err, syscall.ECONNREFUSED) {
		_, barrierErr := l.Router.ReadBarrier(ctx)
		var leaderErr *HostLeaderError
		if errors.As(barrierErr, &leaderErr) { // the host has a leader, but its custodian is down
			err = replog.WrapNotAppended(leaderErr)
		}
	}
	return applied, err
}

// AppendAsLeader implements replog.RouterBackend. It validates and timestamps command, appends it to the
// host's log, and returns the result of applying it.
func (l *Log) AppendAsLeader(ctx context.Context, command []byte) (replog.AppliedCommand, error) {
	if err := errors.Join(l.Err(), context.Cause(ctx)); err != nil {
		return replog.AppliedCommand{}, replog.WrapNotAppended(err)
	}
	if !l.HasLeaderRole() {
		return replog.AppliedCommand{}, replog.WrapNotAppended(l.notLeaderError())
	}
	if !l.isCaughtUp() {
		return replog.AppliedCommand{}, replog.WrapNotAppended(replog.ErrTakingOver)
	}
	if err := l.checkNotRolledBack(); err != nil {
		return replog.AppliedCommand{}, wrapStateError(err)
	}
	stamped, err := l.stamp(ctx, command)
	if err != nil {
		return replog.AppliedCommand{}, err
	}
	if len(stamped) > replog.MaxCommandSize {
		return replog.AppliedCommand{}, &replog.RefusedError{
			Cause: fmt.Errorf("%w: %d bytes, limit is %d", replog.ErrTooLarge, len(stamped), replog.MaxCommandSize),
		}
	}

	_, result, err := l.appendToHost(ctx, stamped)
	notApplied, isNotApplied := result.(replog.NotAppliedResult) // committed, but this build cannot apply it
	switch {
	case errors.Is(err, replog.ErrNotAppended):
		return replog.AppliedCommand{}, err
	case err != nil:
		return replog.AppliedCommand{}, replog.WrapOutcomeUnknown(err)
	case isNotApplied:
		return replog.AppliedCommand{}, replog.WrapOutcomeUnknown(notApplied.Cause)
	}
	applied, ok := result.(fsm.Result)
	if !ok {
		return replog.AppliedCommand{}, &ResultError{got: result}
	}
	return replog.AppliedCommand{Index: applied.Index, Result: result}, nil // a restore offsets the host's indexes
}

// stamp validates and timestamps a command with Config.Stamp. Validation can fail merely because the state
// is stale. So if it fails while entries may be unapplied, stamp runs a barrier and retries once.
func (l *Log) stamp(ctx context.Context, command []byte) ([]byte, error) {
	upToDate := l.appends.allApplied(l.currentPeriod())
	stamped, err := l.config.Stamp(command)
	if err != nil && !upToDate {
		if _, err := l.ReadIndexAsLeader(ctx, replog.ReadRequester{}); err != nil {
			return nil, replog.WrapNotAppended(err)
		}
		if err := l.checkNotRolledBack(); err != nil { // the host may have been restored during the barrier
			return nil, wrapStateError(err)
		}
		stamped, err = l.config.Stamp(command)
	}
	if err != nil {
		return nil, &replog.RefusedError{Cause: err}
	}
	return stamped, nil
}

// appendToHost calls the host's Append method. Shortly after this member loses the leadership, it stops
// waiting even if Append has not returned, because the new leader may have discarded the entry.
func (l *Log) appendToHost(ctx context.Context, entry []byte) (uint64, any, error) {
	if !l.hostCalls.Enter() {
		return 0, nil, replog.WrapNotAppended(replog.ErrClosed)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type response struct {
		index  uint64
		result any
		err    error
	}
	responses := make(chan response, 1)
	l.appends.begin()
	go func() {
		defer l.hostCalls.Leave()
		index, result, err := l.host().Append(ctx, entry)
		outcomeKnown := err == nil || errors.Is(err, replog.ErrNotAppended)
		l.appends.end(outcomeKnown)
		responses <- response{index, result, err}
	}()

	var giveUp <-chan time.Time // fires once the host has had time to report the entry's outcome
	for {
		changed := l.host().Changed()
		if giveUp == nil && !l.HasLeaderRole() {
			giveUp = time.After(l.config.Heartbeat)
		}
		select {
		case resp := <-responses:
			return resp.index, resp.result, resp.err
		case <-giveUp:
			return 0, nil, l.notLeaderError()
		case <-ctx.Done():
			return 0, nil, context.Cause(ctx)
		case <-changed:
		}
	}
}

// wrapStateError converts a failed check of the state into the error for a command. The command can
// be retried unless the host was rolled back.
func wrapStateError(err error) error {
	if errors.Is(err, replog.ErrHostRestored) {
		return &replog.RefusedError{Cause: err}
	}
	return replog.WrapNotAppended(err)
}
