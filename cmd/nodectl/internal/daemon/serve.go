// Package daemon runs a node as a service, for "nodectl run". It imports nothing of the operator's program or of the
// agents, and therefore not package cli.
//
// Start with [Serve], which manages the life of the process: health probes, systemd notifications and shutdown. [Start]
// converts the settings and opens the node. [Check] instead validates the settings against this machine, without
// changing anything or opening the device.
//
// A node encrypts its secrets on disk under its seal secret. While that secret or the device's PIN is missing, the
// node is "sealed": it runs, but cannot use keys.
package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// closeTimeout limits the time that a stopping node has to transfer leadership and send its last responses.
const closeTimeout = 15 * time.Second

// Daemon is the interface through which [Serve] controls a running node.
type Daemon interface {
	// Done returns a channel that is closed when the node has stopped permanently by itself.
	Done() <-chan struct{}
	// Err returns the reason why the node stopped, or nil.
	Err() error
	// Sealed returns the reason why the node is sealed, or nil if it is not. A sealed node is running, but is waiting
	// for its PIN or for the secret that decrypts its files.
	Sealed() error
	// Ready returns the reason why the node cannot use keys, or nil if it can.
	Ready() error
	Close(ctx context.Context) error
}

// Opener starts a node.
type Opener func(ctx context.Context, cfg *settings.Config, logger *slog.Logger) (Daemon, error)

// Serve starts a node and runs it until ctx is cancelled, which is a normal shutdown, or until the node stops by
// itself, which is an error. The error wraps a [service.PermanentError] if a restart is known not to help.
func Serve(ctx context.Context, cfg *settings.Config, logger *slog.Logger, start Opener) error {
	notify := func(state string) { NotifyOrWarn(logger, state) } // notifies systemd

	// Serve probes first, because starting the node can take minutes.
	var health probeServer
	stopProbes, err := health.serve(cfg.HealthListen, logger)
	if err != nil {
		return err
	}
	defer stopProbes()

	startCtx, stopProgress := reportStartProgress(ctx, logger, notify)
	n, err := start(startCtx, cfg, logger)
	stopProgress()
	if err != nil {
		return startError(err)
	}

	removePID, err := writePID(cfg.PIDFile)
	if err != nil {
		closeErr := n.Close(ctx)
		return errors.Join(fmt.Errorf("pid-file: %w", err), closeErr)
	}
	defer removePID()
	health.node.Store(new(n))
	logger.Info("running", "name", cfg.Name, "listen", cfg.Listen, "socket", cfg.Socket)
	if sealedErr := n.Sealed(); sealedErr != nil {
		// Report readiness now, or systemd's start timeout could expire before an operator enters the secret.
		notify("READY=1\nSTATUS=sealed: " + api.OneLine(sealedErr.Error()))
		awaitUnsealed(ctx, n)
		notify("STATUS=")
	} else {
		notify("READY=1\nSTATUS=")
	}

	n, err = runUntilStopped(ctx, n, &health, logger)
	notify("STOPPING=1")
	health.node.Store(nil)
	if err != nil {
		return startError(err)
	}
	return shutDown(ctx, n)
}

// startError adds a hint to the error with which a node failed to open, and marks the error if it is permanent.
func startError(err error) error {
	if node.Final(err) { // a restart cannot help, for example because the node was removed from its cluster
		err = &service.PermanentError{Cause: err}
	}
	if hints.Has(err) {
		return err
	}
	return hints.Wrap(
		"correct the configuration or the files that it refers to, test with nodectl run --check, and restart", err)
}

// shutDown closes the node, even if ctx is cancelled. It returns an error if the node had stopped by itself or could
// not be closed.
func shutDown(ctx context.Context, n Daemon) error {
	closeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
	defer cancel()
	stopErr := n.Err() // read this first, because Close may replace the error with its own
	if err := n.Close(closeCtx); err != nil {
		err = errors.Join(stopErr, fmt.Errorf("the node did not shut down properly: %w", err))
		if hint := localdevice.OSErrorHint(err); hint != "" {
			return hints.Wrap(hint, err)
		}
		return err
	}

	if errors.Is(stopErr, fsm.ErrUnknownKind) { // this build is too old for the cluster's log
		return hints.Wrap("upgrade this node to the other members' release or later; see docs/tasks/upgrade.md",
			&service.PermanentError{Cause: fmt.Errorf("the node stopped by itself: %w", stopErr)})
	}
	if errors.Is(stopErr, node.ErrRestoreAbandoned) {
		// The node restored a backup, but the majority continued without it. After a restart it would stop again.
		stopErr = &service.PermanentError{Cause: stopErr}
	}
	if stopErr != nil {
		return hints.Wrap("see the log above; nodectl cluster status on another node shows the state of the cluster",
			fmt.Errorf("the node stopped by itself: %w", stopErr))
	}
	return nil
}

// awaitUnsealed waits until the node is unsealed, the node stops or ctx is cancelled.
func awaitUnsealed(ctx context.Context, n Daemon) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for n.Sealed() != nil {
		select {
		case <-ctx.Done():
			return
		case <-n.Done():
			return
		case <-ticker.C:
		}
	}
}

// writePID writes the process ID to the file at path, and returns a function that removes the file. It does nothing
// if path is empty.
func writePID(path string) (remove func(), err error) {
	if path == "" {
		return func() {}, nil
	}
	if err := os.WriteFile(path, []byte(strconv.Itoa(os.Getpid())+"\n"), 0o644); err != nil {
		return nil, err
	}
	return func() { os.Remove(path) }, nil
}
