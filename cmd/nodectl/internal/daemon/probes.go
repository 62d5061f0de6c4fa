package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// maxProbeConnections limits the connections to the health-listen address. At the limit, a new connection evicts
// the oldest one that has not sent a request.
const maxProbeConnections = 64

// probeServer serves HTTP liveness and readiness probes at the health-listen address. It reports the state as a
// single word, because the details could reveal the names of the node's files. The state "sealed" means that the node
// is waiting for its PIN or for the secret that decrypts its files.
type probeServer struct {
	node atomic.Pointer[Daemon] // nil while the node starts or stops
}

func listenForProbes(address string) (net.Listener, error) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return nil, hints.Wrap("set health-listen to a free local port", fmt.Errorf("health-listen: %w", err))
	}
	return listener, nil
}

// serve handles probes in the background until stop is called. It does nothing if address is empty.
func (p *probeServer) serve(address string, logger *slog.Logger) (stop func(), err error) {
	if address == "" {
		return func() {}, nil
	}
	listener, err := listenForProbes(address)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() {
		defer listener.Close()
		server := &http.Server{Handler: p, DisableGeneralOptionsHandler: true}
		if err := service.ServeLimited(ctx, server, listener, maxProbeConnections, logger); err != nil {
			logger.Error("the health-listen server failed; probes will fail until the node is restarted", "reason", err)
		}
	})
	return func() {
		cancel()
		serving.Wait()
	}, nil
}

func (p *probeServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// Expire the read deadline, so that a client cannot hold the connection open with a body that it never sends.
	_ = http.NewResponseController(w).SetReadDeadline(time.Now()) // if this fails, the server's timeout applies
	w.Header().Set("Connection", "close")
	w.Header().Set("Cache-Control", "no-store")

	status, word := http.StatusNotFound, "this port serves only GET /health/alive and /health/ready"
	switch r.Method + " " + r.URL.Path {
	case "GET /health/alive", "HEAD /health/alive":
		status, word = http.StatusOK, "alive"
	case "GET /health/ready", "HEAD /health/ready":
		status, word = p.readiness()
	}
	w.WriteHeader(status)
	fmt.Fprintln(w, word)
}

func (p *probeServer) readiness() (status int, word string) {
	if n := p.node.Load(); n != nil {
		switch err := (*n).Ready(); {
		case err == nil:
			return http.StatusOK, "ready"
		case errors.Is(err, node.ErrSealed):
			return http.StatusServiceUnavailable, api.StateSealed
		}
	}
	return http.StatusServiceUnavailable, api.StateUnready
}

// checkHealthPort checks that the node can listen for probes. A port that is in use is accepted while the node is
// running, because the node itself may hold it.
func (c *checker) checkHealthPort(context.Context) error {
	if c.cfg.HealthListen == "" {
		return nil
	}
	listener, err := listenForProbes(c.cfg.HealthListen)
	if err == nil {
		return listener.Close()
	}
	if errors.Is(err, syscall.EADDRINUSE) && isDataDirLocked(c.cfg.Dir) {
		return nil
	}
	return err
}
