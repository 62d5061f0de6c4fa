package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// CloseTimeout is how long the node may take to stop: it hands over leadership and sends its
// last answers.
const CloseTimeout = 15 * time.Second

// Daemon is what Serve needs of a running node.
type Daemon interface {
	// Done is closed when the node has stopped permanently by itself; Err says why.
	Done() <-chan struct{}
	Err() error
	// Sealed says why the node is sealed, or nil.
	Sealed() error
	// Ready says why the node cannot use keys, or nil.
	Ready() error
	Close(ctx context.Context) error
}

// Opener starts a node.
type Opener func(ctx context.Context, cfg *settings.Config, logger *slog.Logger) (Daemon, error)

// Serve runs a node until ctx ends, which is an orderly end, or until it stops
// by itself, which is a failure.
func Serve(ctx context.Context, a *cli.App, cfg *settings.Config, start Opener) error {
	service.IgnoreHUPAndPIPE() // SIGHUP needs no action: the node notices changed files by itself
	log := service.NewLog(a.Err)
	logger, err := cfg.Logger(log)
	if err != nil {
		return err
	}
	a.Err, log.Logger = log, logger // the last error must not block either
	notify := func(state string) { NotifyOrWarn(a.Getenv, logger, state) }
	var health probeServer // before the node, whose start can take minutes
	stopProbes, err := health.serve(cfg.HealthListen, logger)
	if err != nil {
		return err
	}
	defer stopProbes()
	startCtx, stopProgress := reportStartProgress(ctx, logger, notify)
	n, err := start(startCtx, cfg, logger)
	stopProgress()
	if err != nil {
		if node.Final(err) {
			err = &cli.PermanentError{Cause: err}
		}
		var hinted *hints.Error
		if errors.As(err, &hinted) {
			return err
		}
		return cli.WithHint("correct the configuration (nodectl run --check) or the files that it names, and start again", err)
	}
	removePID, err := writePID(cfg.PIDFile)
	if err != nil {
		return errors.Join(fmt.Errorf("pid-file: %w", err), n.Close(ctx))
	}
	defer removePID()
	health.node.Store(&n)
	logger.Info("running", "name", cfg.Name, "listen", cfg.Listen, "socket", cfg.Socket)
	if sealedErr := n.Sealed(); sealedErr != nil {
		notify("READY=1\nSTATUS=sealed: " + api.OneLine(sealedErr.Error()))
		awaitUnsealed(ctx, n)
		notify("STATUS=")
	} else {
		notify("READY=1\nSTATUS=")
	}
	if secret.HasUnlockedMemory() {
		logger.Warn("some secrets cannot be locked in memory, and may reach swap: raise the memlock limit")
	}
	select {
	case <-ctx.Done():
		logger.Info("stopping")
	case <-n.Done():
	}
	notify("STOPPING=1")
	health.node.Store(nil)
	closeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), CloseTimeout)
	defer cancel()
	stopErr := n.Err() // before Close, which may replace it with a reason of its own
	if err := n.Close(closeCtx); err != nil {
		err = errors.Join(stopErr, fmt.Errorf("the node did not shut down properly: %w", err))
		if hint := localdevice.OSErrorHint(err); hint != "" {
			return cli.WithHint(hint, err)
		}
		return err
	}
	if errors.Is(stopErr, fsm.ErrUnknownKind) {
		return cli.WithHint("start the build that the other members run, or a later one: docs/tasks/upgrade.md",
			&cli.PermanentError{Cause: fmt.Errorf("the node stopped by itself: %w", stopErr)})
	}
	if errors.Is(stopErr, node.ErrRestoreAbandoned) { // its next start would succeed, and stop again
		stopErr = &cli.PermanentError{Cause: stopErr}
	}
	if stopErr != nil {
		return cli.WithHint("see the log above; nodectl cluster status on another node shows the state of the cluster",
			fmt.Errorf("the node stopped by itself: %w", stopErr))
	}
	return nil
}

// awaitUnsealed returns when the node has its secrets, or ends.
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

// writePID writes the number of this process to a file, which the returned
// function removes. Without a path it does nothing.
func writePID(path string) (remove func(), err error) {
	if path == "" {
		return func() {}, nil
	}
	if err := os.WriteFile(path, []byte(strconv.Itoa(os.Getpid())+"\n"), 0o644); err != nil {
		return nil, err
	}
	return func() { os.Remove(path) }, nil
}
