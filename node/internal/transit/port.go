// Package transit is a node's port for Vault's Transit API. It limits connections and memory, finds the client of a
// token, and gives the handler of node/agent/vault a custodian with the rights of that client. Rights, limits, rules
// and audit are those of the node's own API, whose endpoints that custodian calls.
package transit

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/keycustodian/keycustodian/internal/system/accept"
	"github.com/keycustodian/keycustodian/node/agent/vault"
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	maxHeaderBytes = 16 << 10
	headerTimeout  = 10 * time.Second // for the TLS handshake, and again for the header
	readTimeout    = 30 * time.Second
	writeTimeout   = 150 * time.Second // as at the API: it may take two minutes to make a key
	idleTimeout    = 2 * time.Minute   // longer than nginx's default, so that the balancer closes first
	// drainTimeout is how long open connections may bring one more request when the node stops. Requests then have
	// stopTimeout to finish.
	drainTimeout = time.Second
	stopTimeout  = 5 * time.Second
	// refusalLogInterval is the least time between two lines about refusals with the same status and reason.
	refusalLogInterval = time.Minute
)

// Config has what the port needs of its node.
type Config struct {
	Node        *local.Node
	API         *httpapi.Server
	Logins      *login.Manager
	Certificate func() *tls.Certificate // returns nil while there is no usable one
}

// Port serves Transit. It implements [vault.Host].
type Port struct {
	Config
	listener     net.Listener
	server       *http.Server
	handler      http.Handler
	bodyQuota    *semaphore.Weighted // bytes of the large bodies in flight
	clientQuotas sync.Map            // the same for each client that has sent one: *semaphore.Weighted by name
	refusals     throttle.Log
	connections  atomic.Int64
	stopping     atomic.Bool
}

// Serve answers on a listener until Close. The node may be sealed.
func Serve(listener net.Listener, config Config) *Port {
	p := &Port{Config: config, listener: listener, bodyQuota: semaphore.NewWeighted(maxInFlightBytes)}
	p.handler, p.refusals.Interval = vault.NewShared(p), refusalLogInterval
	p.server = &http.Server{
		Handler: p, MaxHeaderBytes: maxHeaderBytes, ReadHeaderTimeout: headerTimeout,
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		ErrorLog:    slog.NewLogLogger(p.Node.Logger().Handler(), slog.LevelDebug),
		BaseContext: func(net.Listener) context.Context { return p.Node.Context() },
		ConnContext: withConnection, ConnState: p.connState,
	}
	limited := transport.NewTokenListener(accept.WithRetry(listener, p.Node.Logger()))
	// Without HTTP/2, the limit on connections is also one on requests.
	settings := &tls.Config{MinVersion: tls.VersionTLS12, NextProtos: []string{"http/1.1"}, GetCertificate: p.certificate}
	p.Node.Go(func(context.Context) {
		if err := p.server.Serve(tls.NewListener(limited, settings)); !p.stopping.Load() {
			p.Node.Logger().Error("the Transit port has stopped answering", "reason", err)
		}
	})
	return p
}

func (p *Port) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	if c := p.Certificate(); c != nil {
		return c, nil
	}
	return nil, errors.New("transit: api-cert cannot be used")
}

func (p *Port) connState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		p.connections.Add(1)
	case http.StateIdle:
		tokenConnOf(conn).MarkIdle()
	case http.StateClosed:
		p.connections.Add(-1)
	}
}

func (p *Port) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if p.stopping.Load() {
		w.Header().Set("Connection", "close")
	}
	defer p.releaseBody(r)
	p.handler.ServeHTTP(w, r)
}

// Close refuses new connections, and ends each open one with its next answer. Closing those at once would lose the
// requests that a balancer is just sending on them.
func (p *Port) Close() {
	p.stopping.Store(true)
	p.listener.Close()
	for start := time.Now(); p.connections.Load() > 0 && time.Since(start) < drainTimeout; {
		time.Sleep(drainTimeout / 100)
	}
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	if p.server.Shutdown(ctx) != nil {
		p.server.Close()
	}
}

// Health implements [vault.Host]. It asks no other node.
func (p *Port) Health() vault.Health {
	view := p.Node.View()
	err := p.API.ReadinessErr(view)
	return vault.Health{
		Sealed: errors.Is(err, local.ErrSealed), Quorum: p.Node.HasQuorum(),
		Ready: err == nil && !p.stopping.Load() && !view.Rebuilding(),
	}
}

// Refused implements [vault.Host]. Nothing goes to the audit sinks, which callers without a token must not fill.
func (p *Port) Refused(r *http.Request, refusal vault.Refusal) {
	status := strconv.Itoa(refusal.Status)
	p.API.Metrics.TransitRefusals.WithLabelValues(status, refusal.Reason).Inc()
	if due, omitted := p.refusals.Allow(status + refusal.Reason); due {
		p.Node.Logger().Warn("the Transit port refused a request", "status", refusal.Status, "reason", refusal.Reason,
			"field", refusal.Field, "client", refusal.Client, "source", connectionOf(r).RemoteHost(), "omitted", omitted)
	}
}
