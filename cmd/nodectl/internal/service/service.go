// Package service has what all commands share that run until they are stopped: the node, the agent, the
// console, nodectl dev and the emulated card. Other commands keep the usual signals, and so end quietly
// when the reader of their output has gone.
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

// discardedSignals takes signals that need no action. Package signal drops them when it is full.
var discardedSignals = make(chan os.Signal, 1)

// IgnoreHUPAndPIPE keeps SIGHUP and SIGPIPE from ending the process, for the rest of its life. SIGHUP comes from
// a terminal that closes and from programs that renew certificates or rotate logs. SIGPIPE comes when
// the reader of the log has gone. systemd takes both for a clean end, and would not restart the service.
//
// The signals are caught, not ignored: a child process would inherit that they are ignored.
func IgnoreHUPAndPIPE() { signal.Notify(discardedSignals, syscall.SIGHUP, syscall.SIGPIPE) }

// SetNonDumpable is for a process that holds a caller's key. Programs that it starts are not affected.
func SetNonDumpable() error {
	if err := secret.SetNonDumpable(); err != nil {
		return fmt.Errorf("keep the key out of core dumps: %w", err)
	}
	return nil
}

// gracePeriod is how long requests under way may take after the signal to stop.
const gracePeriod = 3 * time.Second

// WithGracePeriod returns the context for requests. It ends some seconds after ctx, or with cancel.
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
