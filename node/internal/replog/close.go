package replog

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// shutdownState is the shutdown of a log. It happens once, and all callers of Close share it.
type shutdownState struct {
	done chan struct{} // closed when the stores are closed
	err  error         // valid once done is closed
}

// Close implements Log. Later calls wait for the same shutdown. ctx bounds the hand-over of
// leadership, and the work on a snapshot. An error that wraps the cause of ctx says that Raft has not
// ended yet; the stores are closed as soon as it has.
func (l *Raft) Close(ctx context.Context) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()
	l.shutdownMu.Lock()
	if l.shutdown == nil {
		l.shutdown = &shutdownState{done: make(chan struct{})}
		go l.runShutdown(ctx, l.shutdown)
	}
	e := l.shutdown
	l.shutdownMu.Unlock()
	select {
	case <-e.done:
		return e.err
	case <-ctx.Done():
	}
	rest, cancelRest := context.WithTimeout(context.WithoutCancel(ctx), 10*l.config.HeartbeatTimeout)
	defer cancelRest()
	select {
	case <-e.done:
		return e.err
	case <-rest.Done():
		return fmt.Errorf("node: close log: Raft has not ended: %w", context.Cause(ctx))
	}
}

// runShutdown shuts the log down and then closes e.done.
func (l *Raft) runShutdown(ctx context.Context, e *shutdownState) {
	defer close(e.done)
	if l.markStopped(ErrClosed) && l.raft.State() == raft.Leader {
		if err := l.TransferLeadership(ctx); err != nil {
			l.config.Logger.Debug("closing without a successor", "error", err)
		}
	}
	l.drainRequests()
	l.tracker.idleThrottle.pause()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = l.raft.Shutdown().Error()
	}()
	l.runWithGracePeriod(func(ctx context.Context) {
		select {
		case <-ended:
		case <-ctx.Done(): // Raft waits for the answer of a member that hangs
		}
	})
	var failures []error
	if closer, ok := l.config.Transport.(raft.WithClose); ok {
		failures = append(failures, closer.Close())
	}
	context.AfterFunc(ctx, func() { l.machine.abortSnapshots.Store(true) })
	<-ended // Raft needs the stores until it has ended
	close(l.stopLoops)
	l.loops.Wait()
	failures = append(failures, l.appliedFile.Sync(), l.stores.close())
	if err := errors.Join(failures...); err != nil {
		e.err = fmt.Errorf("node: close log: %w", err)
	}
}

// drainRequests waits for requests in progress. A leader without a majority steps down within a heartbeat
// and answers all of them.
func (l *Raft) drainRequests() { l.runWithGracePeriod(l.futureGate.Close) }

// runWithGracePeriod allows a step of the shutdown two heartbeats.
func (l *Raft) runWithGracePeriod(step func(context.Context)) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*l.config.HeartbeatTimeout)
	defer cancel()
	step(ctx)
}
