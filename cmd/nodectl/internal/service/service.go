// Package service provides signal handling, logging, HTTP serving and the tuning of the Go runtime for long-running
// commands: the node, the agent, the console, nodectl dev and the emulated card. Other commands retain the default
// handling of SIGHUP and SIGPIPE, so they exit quietly when their output pipe is closed.
//
// [TuneCollector] and [LimitThreads] change process-wide settings.
package service

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// discardedSignals is never read. Package signal drops further signals once its buffer is full.
var discardedSignals = make(chan os.Signal, 1)

// IgnoreHUPAndPIPE permanently prevents SIGHUP and SIGPIPE from terminating the process. SIGHUP is sent by a closing
// terminal and by programs that renew certificates or rotate logs. SIGPIPE is raised when the log's reader has exited.
// systemd treats termination by either signal as a clean exit, and would not restart the service.
//
// The signals are caught rather than set to SIG_IGN, which child processes would inherit.
func IgnoreHUPAndPIPE() { signal.Notify(discardedSignals, syscall.SIGHUP, syscall.SIGPIPE) }

// SetNonDumpable disables core dumps and unprivileged ptrace on Linux, to protect a caller's key in this process.
// Programs that the process executes are not affected.
func SetNonDumpable() error {
	if err := secret.SetNonDumpable(); err != nil {
		return fmt.Errorf("cannot disable core dumps to protect the private key: %w", err)
	}
	return nil
}

// gracePeriod is how long requests in flight may continue after the signal to stop.
const gracePeriod = 3 * time.Second

// WithGracePeriod returns a context for requests that is cancelled gracePeriod after ctx, or when cancel is called.
func WithGracePeriod(ctx context.Context) (_ context.Context, cancel func()) {
	requestCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	go func() {
		defer cancel()
		select {
		case <-ctx.Done():
		case <-requestCtx.Done():
		}
		select {
		case <-time.After(gracePeriod):
		case <-requestCtx.Done():
		}
	}()
	return requestCtx, cancel
}

// PermanentError reports that a node failed to start, and would fail in the same way again. Its exit code is 4, after
// which systemd does not restart the node. A running node that stops for such a reason exits with 1, so systemd
// restarts it once, and that attempt exits with 4.
type PermanentError struct{ Cause error }

func (e *PermanentError) Error() string { return e.Cause.Error() }
func (e *PermanentError) Unwrap() error { return e.Cause }
