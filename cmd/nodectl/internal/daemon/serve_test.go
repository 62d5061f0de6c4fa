package daemon

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

func TestNotify(t *testing.T) {
	path := filepath.Join(t.TempDir(), "n")
	conn, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	var logged bytes.Buffer
	for _, socket := range []string{"", path} {
		t.Setenv("NOTIFY_SOCKET", socket)
		NotifyOrWarn(slog.New(slog.NewTextHandler(&logged, nil)), "READY=1")
	}
	if logged.Len() > 0 {
		t.Fatal(&logged)
	}
	buffer := make([]byte, 64)
	if n, err := conn.Read(buffer); err != nil || string(buffer[:n]) != "READY=1" {
		t.Errorf("%q, %v", buffer[:n], err)
	}
}

// stub is a node that ends when done is closed, with err as its reason.
type stub struct {
	done chan struct{}
	err  error
}

func (s *stub) Done() <-chan struct{}     { return s.done }
func (s *stub) Err() error                { return s.err }
func (*stub) Sealed() error               { return nil }
func (*stub) Ready() error                { return nil }
func (*stub) Close(context.Context) error { return nil }

// cramped is a node that cannot write when it closes.
type cramped struct{ stub }

func (*cramped) Close(context.Context) error { return fmt.Errorf("write mark: %w", syscall.ENOSPC) }

// A node that ends by itself is a failure, with its reason. A node that is told to end is not.
func TestServeEnds(t *testing.T) {
	cfg := &settings.Config{}
	done := make(chan struct{})
	close(done)
	stopped := stub{done, errors.New("removed from the cluster")}
	a := &cli.App{}
	logger := slog.New(slog.DiscardHandler)
	start := Opener(func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) {
		return &stopped, nil
	})
	if err := Serve(t.Context(), cfg, logger, start); err == nil || !strings.Contains(err.Error(), "removed from the cluster") {
		t.Errorf("%v", err)
	}
	start = func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) {
		return &cramped{stopped}, nil
	}
	if err := Serve(t.Context(), cfg, logger, start); err == nil || !strings.Contains(err.Error(), "removed from the cluster") ||
		!strings.Contains(a.HintFor(err), "free up space") {
		t.Errorf("%v, and the way out is %q", err, a.HintFor(err))
	}
	start = func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) {
		return &stub{done, node.ErrRestoreAbandoned}, nil
	}
	if err := Serve(t.Context(), cfg, logger, start); cli.ExitCode(err) != api.ExitFinal {
		t.Errorf("systemd would start it again and again: %v", err)
	}
	for code, err := range map[int]error{
		api.ExitFinal:  cli.WithHint("a way", fmt.Errorf("node a: %w", &node.RolledBackError{})),
		api.ExitFailed: &node.DamagedLogError{Cause: syscall.EIO}, // the disk may work again
	} {
		start = func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) { return nil, err }
		if got := Serve(t.Context(), cfg, logger, start); cli.ExitCode(got) != code || !errors.Is(got, err) {
			t.Errorf("%v ends with %d", got, cli.ExitCode(got))
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	start = func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) { return &stub{}, nil }
	if err := Serve(ctx, cfg, logger, start); err != nil {
		t.Errorf("told to end: %v", err)
	}
}
