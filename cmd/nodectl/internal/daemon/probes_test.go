package daemon

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node"
)

// probed is a node that calls the test while it runs and while it stops.
type probed struct {
	stub
	ready             chan error
	running, stopping func()
}

func (p *probed) Ready() error                { return <-p.ready }
func (p *probed) Sealed() error               { p.running(); return nil }
func (p *probed) Close(context.Context) error { p.stopping(); return nil }

func TestProbes(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := &settings.Config{HealthListen: taken.Addr().String()}
	logger := slog.New(slog.DiscardHandler)
	for _, err := range []error{Serve(t.Context(), cfg, logger, nil), (&checker{cfg: cfg}).checkHealthPort(t.Context())} {
		if err == nil || !strings.HasPrefix(err.Error(), "health-listen: ") {
			t.Errorf("with a port that is in use: %v", err)
		}
	}
	taken.Close()

	dial := func() net.Conn {
		conn, err := net.Dial("tcp", cfg.HealthListen)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(9 * time.Second)) // before the server's own timeouts
		return conn
	}
	// Each request announces a body that never comes. The server must answer and close all the same.
	expect := func(request string, status int, body string) {
		t.Helper()
		conn := dial()
		fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n", request)
		answer, err := io.ReadAll(conn)
		head, got, _ := strings.Cut(string(answer), "\r\n\r\n")
		if err != nil || !strings.HasPrefix(head, fmt.Sprint("HTTP/1.1 ", status)) || body != "" && got != body {
			t.Fatalf("%s: want %d %q: %v\n%s", request, status, body, err, answer)
		}
	}
	onlyAlive := func(word string) {
		t.Helper()
		expect("GET /health/alive", http.StatusOK, "alive\n")
		expect("GET /health/ready", http.StatusServiceUnavailable, word+"\n")
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	n := &probed{ready: make(chan error, 1), stopping: func() { onlyAlive("unready") }}
	n.running = func() {
		defer stop()
		n.ready <- fmt.Errorf("%w: /media/a.seal is missing", node.ErrSealed)
		onlyAlive("sealed")
		n.ready <- errors.New("no DKEK")
		onlyAlive("unready")
		close(n.ready)
		expect("HEAD /health/ready", http.StatusOK, "")
		for _, other := range []string{"GET /metrics", "GET /v1/status", "POST /health/alive", "OPTIONS *"} {
			expect(other, http.StatusNotFound, "")
		}
		oldest := dial()
		for range maxProbeConnections {
			dial()
		}
		if _, err := io.ReadAll(oldest); err != nil {
			t.Errorf("one connection too many stays open: %v", err)
		}
		expect("GET /health/ready", http.StatusOK, "ready\n")
	}
	err = Serve(ctx, cfg, logger, func(context.Context, *settings.Config, *slog.Logger) (Daemon, error) {
		onlyAlive("unready")
		return n, nil
	})
	if err != nil || ctx.Err() == nil {
		t.Errorf("the node has not run: %v", err)
	}
}
