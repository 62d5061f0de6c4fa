package replog

import (
	"context"
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
)

// A shutdownState tracks the shutdown of a log. The shutdown runs once, in its own goroutine, and
// all callers of [Raft.Close] wait for it.
type shutdownState struct {
	done chan struct{} // closed when the shutdown is complete
	err  error         // the result; valid once done is closed
}

// Close implements [Log]. The first call starts the shutdown, and later calls wait for the same one.
//
// The context of the first call limits the slow steps: when it is done, a leadership transfer is
// abandoned, and a snapshot that is being written or restored is aborted. Close then waits for up to
// ten more heartbeat timeouts. If the shutdown is still incomplete, Close returns an error that
// wraps the cause of ctx, and the shutdown continues in the background. If ctx has no deadline,
// [RaftConfig.RequestTimeout] applies.
func (l *Raft) Close(ctx context.Context) error {
	ctx, cancel := l.withDefaultTimeout(ctx)
	defer cancel()

	l.shutdownMu.Lock()
	if l.shutdown == nil {
		l.shutdown = &shutdownState{done: make(chan struct{})}
		go l.runShutdown(ctx, l.shutdown)
	}
	shutdown := l.shutdown
	l.shutdownMu.Unlock()

	select {
	case <-shutdown.done:
		return shutdown.err
	case <-ctx.Done():
	}

	extraCtx, cancelExtra := context.WithTimeout(context.WithoutCancel(ctx), 10*l.config.HeartbeatTimeout)
	defer cancelExtra()
	select {
	case <-shutdown.done:
		return shutdown.err
	case <-extraCtx.Done():
		return fmt.Errorf("node: close log: Raft did not shut down in time: %w", context.Cause(ctx))
	}
}

// runShutdown shuts the log down, and reports the result through shutdown.
func (l *Raft) runShutdown(ctx context.Context, shutdown *shutdownState) {
	defer close(shutdown.done)

	// Reject new requests. Unless the log had already failed, a leader tries to appoint a successor,
	// so that the other members need not wait for an election timeout.
	wasRunning := l.markStopped(ErrClosed)
	if wasRunning && l.raft.State() == raft.Leader {
		if err := l.TransferLeadership(ctx); err != nil {
			l.config.Logger.Debug("failed to transfer leadership; shutting down anyway", "error", err)
		}
	}
	l.drainRequests()

	// Raft's shutdown waits for its outgoing requests. On an idle leader, the [idleThrottle] blocks
	// those that are redundant, in order to save traffic. Pausing the throttle unblocks them.
	l.tracker.idleThrottle.pause()
	raftStopped := make(chan struct{})
	go func() {
		defer close(raftStopped)
		_ = l.raft.Shutdown().Error()
	}()

	// If Raft does not stop promptly, it may be waiting for a response from a member that hangs.
	// Closing the transport makes that request fail.
	l.runWithGracePeriod(func(ctx context.Context) {
		select {
		case <-raftStopped:
		case <-ctx.Done():
		}
	})
	var transportErr error
	if closer, ok := l.config.Transport.(raft.WithClose); ok {
		transportErr = closer.Close()
	}

	// Raft also waits for a snapshot that it is writing or restoring, which can take a long time. Abort
	// that work once ctx is done.
	context.AfterFunc(ctx, func() { l.fsm.abortSnapshots.Store(true) })

	// The stores must stay open until Raft and the background loops have stopped using them.
	<-raftStopped
	close(l.stopLoops)
	l.loops.Wait()
	// Persist the final applied index, against which the next start checks the log.
	syncErr := l.appliedFile.Sync()
	storesErr := l.stores.closeLogFile()
	if err := errors.Join(transportErr, syncErr, storesErr); err != nil {
		shutdown.err = fmt.Errorf("node: close log: %w", err)
	}
}

// drainRequests waits up to a grace period for the operations that have been submitted to Raft, and
// prevents new ones. This must precede Raft's shutdown, because Raft may never complete the future of an
// operation that is still queued at that time.
//
// l.futureGate counts these operations, much like a [sync.WaitGroup]. Its Close method rejects new
// operations, and waits for the count to reach zero.
//
// The grace period is long enough even for a leader that has lost its quorum. Such a leader steps
// down when its lease expires, and then fails all of its futures.
func (l *Raft) drainRequests() { l.runWithGracePeriod(l.futureGate.Close) }

// runWithGracePeriod calls step with a context that expires after two heartbeat timeouts.
func (l *Raft) runWithGracePeriod(step func(context.Context)) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*l.config.HeartbeatTimeout)
	defer cancel()
	step(ctx)
}
