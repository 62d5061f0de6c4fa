package replog

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// ending is the shutdown of a log. It happens once, and all callers of Close share it.
type ending struct {
	done chan struct{} // closed when the stores are closed
	err  error         // valid once done is closed
}

// Close implements Log. Later calls wait for the same shutdown. ctx bounds the hand-over of
// leadership, and the work on a snapshot. An error that wraps the cause of ctx says that Raft has not
// ended yet; the stores are closed as soon as it has.
func (l *Raft) Close(ctx context.Context) error {
	ctx, cancel := l.bounded(ctx)
	defer cancel()
	l.endingMu.Lock()
	if l.ending == nil {
		l.ending = &ending{done: make(chan struct{})}
		go l.finish(ctx, l.ending)
	}
	e := l.ending
	l.endingMu.Unlock()
	select {
	case <-e.done:
		return e.err
	case <-ctx.Done():
	}
	rest, cancelRest := context.WithTimeout(context.WithoutCancel(ctx), 10*l.config.Heartbeat)
	defer cancelRest()
	select {
	case <-e.done:
		return e.err
	case <-rest.Done():
		return fmt.Errorf("node: close log: Raft has not ended: %w", context.Cause(ctx))
	}
}

// finish shuts the log down and then closes e.done.
func (l *Raft) finish(ctx context.Context, e *ending) {
	defer close(e.done)
	if l.end(ErrClosed) && l.raft.State() == raft.Leader {
		if err := l.TransferLeadership(ctx); err != nil {
			l.config.Logger.Debug("closing without a successor", "error", err)
		}
	}
	l.letOut()
	l.acks.repeats.pause()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = l.raft.Shutdown().Error()
	}()
	l.patiently(func(ctx context.Context) {
		select {
		case <-ended:
		case <-ctx.Done(): // Raft waits for the answer of a member that hangs
		}
	})
	var failures []error
	if closer, ok := l.config.Transport.(raft.WithClose); ok {
		failures = append(failures, closer.Close())
	}
	context.AfterFunc(ctx, func() { l.machine.aborted.Store(true) })
	<-ended // Raft needs the stores until it has ended
	close(l.stop)
	l.loops.Wait()
	failures = append(failures, l.appliedFile.Sync(), l.stores.close())
	if err := errors.Join(failures...); err != nil {
		e.err = fmt.Errorf("node: close log: %w", err)
	}
}

// letOut waits for requests in progress. A leader without a majority steps down within a heartbeat
// and answers all of them.
func (l *Raft) letOut() { l.patiently(l.gate.Close) }

// patiently allows a step of the shutdown two heartbeats.
func (l *Raft) patiently(step func(context.Context)) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*l.config.Heartbeat)
	defer cancel()
	step(ctx)
}
