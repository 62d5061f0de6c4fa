// Package transitport serves the API of Vault's Transit secrets engine on a separate port of a node.
// Start with [Serve].
//
// Package node/transit implements the protocol. This package limits connections and memory, resolves each token
// to a client, and supplies the protocol handler with a custodian (its interface to the cluster's keys) that acts as
// that client. The custodian calls the endpoints of the node's own API, so the same permissions, limits, approval
// rules and auditing apply.
package transitport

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
	"github.com/keycustodian/keycustodian/node/internal/httpapi"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/node/internal/throttle"
	"github.com/keycustodian/keycustodian/node/transit"
	"github.com/keycustodian/keycustodian/transport"
)

const (
	maxHeaderBytes = 16 << 10
	headerTimeout  = 10 * time.Second // applies separately to the TLS handshake and the request header
	readTimeout    = 30 * time.Second
	writeTimeout   = 150 * time.Second // httpapi.Direct allows a call two minutes
	idleTimeout    = 2 * time.Minute   // longer than nginx's default, so that the load balancer closes first
	// drainTimeout is how long Close waits for a last request on the open connections. In-flight requests then have
	// stopTimeout to finish.
	drainTimeout = time.Second
	stopTimeout  = 5 * time.Second
	// refusalLogInterval is the minimum time between log lines about refusals with the same status and reason.
	refusalLogInterval = time.Minute
	// minConnsPerClient is the connection limit below which an ordinary application's requests may fail under load.
	minConnsPerClient = 256
)

// Config holds the components of the node that the port uses.
type Config struct {
	Node        *local.Node
	API         *httpapi.Server
	Logins      *login.Manager
	Certificate func() *tls.Certificate // returns nil while there is no usable certificate
}

// Port serves the Transit API. It implements [transit.Host].
type Port struct {
	Config
	listener     net.Listener
	server       *http.Server
	handler      http.Handler
	bodyQuota    *semaphore.Weighted // limits the bytes of large request bodies in flight
	clientQuotas sync.Map            // maps a client's name to a *semaphore.Weighted for its part of bodyQuota
	refusals     throttle.Log
	connections  atomic.Int64
	stopping     atomic.Bool
}

// Serve serves the Transit API over TLS on listener, in the background, until [Port.Close]. The node may be sealed.
func Serve(listener net.Listener, config Config) *Port {
	p := &Port{Config: config, listener: listener, bodyQuota: semaphore.NewWeighted(maxInFlightBytes)}
	p.handler = transit.NewShared(p) // a handler for many clients, which calls p to authenticate them
	p.refusals.Interval = refusalLogInterval
	p.server = &http.Server{
		Handler: p, MaxHeaderBytes: maxHeaderBytes, ReadHeaderTimeout: headerTimeout,
		ReadTimeout: readTimeout, WriteTimeout: writeTimeout, IdleTimeout: idleTimeout,
		ErrorLog:    slog.NewLogLogger(p.Node.Logger().Handler(), slog.LevelDebug),
		BaseContext: func(net.Listener) context.Context { return p.Node.Context() },
		ConnContext: withConnection, ConnState: p.connState,
	}
	// A token listener has separate limits for authenticated and unauthenticated connections.
	limited := transport.NewTokenListener(accept.WithRetry(listener, p.Node.Logger()))
	if allowed := limited.MaxConnsPerClient(); allowed < minConnsPerClient {
		p.Node.Logger().Warn("the limit on open files allows each client only a few connections to the Transit port",
			"connections", allowed, "hint", "raise the hard limit to 131072 (LimitNOFILE, ulimit -n), and restart the node")
	}
	// HTTP/2 is disabled so that the connection limit also limits concurrent requests.
	settings := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: []string{"http/1.1"}, GetCertificate: p.certificate,
	}
	p.Node.Go(func(context.Context) {
		if err := p.server.Serve(tls.NewListener(limited, settings)); !p.stopping.Load() {
			p.Node.Logger().Error("the Transit port has stopped accepting connections; restart the node", "reason", err)
		}
	})
	return p
}

func (p *Port) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	if c := p.Certificate(); c != nil {
		return c, nil
	}
	return nil, errors.New("transit: no usable TLS certificate: check the api-cert setting")
}

func (p *Port) connState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		p.connections.Add(1)
	case http.StateIdle:
		tokenConnOf(conn).MarkIdle() // between requests, the listener may evict the connection
	case http.StateClosed:
		p.connections.Add(-1)
	}
}

// ServeHTTP implements [http.Handler].
func (p *Port) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if p.stopping.Load() {
		w.Header().Set("Connection", "close")
	}
	defer p.releaseBody(r) // releases any part of bodyQuota that was reserved while r was handled
	p.handler.ServeHTTP(w, r)
}

// Close stops accepting connections, and closes each open connection after its next response or a timeout. Closing
// idle connections immediately would lose the requests that a load balancer is just sending on them.
func (p *Port) Close() {
	p.stopping.Store(true)
	p.listener.Close()
	for start := time.Now(); p.connections.Load() > 0 && time.Since(start) < drainTimeout; {
		time.Sleep(drainTimeout / 100)
	}
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	if err := p.server.Shutdown(ctx); err != nil {
		p.server.Close()
	}
}

// Health implements [transit.Host]. It does not contact other nodes.
func (p *Port) Health() transit.Health {
	view := p.Node.View()
	err := p.API.ReadinessErr(view)
	return transit.Health{
		Sealed: errors.Is(err, local.ErrSealed), Quorum: p.Node.HasQuorum(),
		Ready: err == nil && !p.stopping.Load() && !view.Rebuilding(),
	}
}

// Refused implements [transit.Host]. It counts the refusal and logs it at a limited rate. It writes no audit record,
// because unauthenticated callers must not be able to fill the audit sinks.
func (p *Port) Refused(r *http.Request, refusal transit.Refusal) {
	status := strconv.Itoa(refusal.Status)
	p.API.Metrics.TransitRefusals.WithLabelValues(status, refusal.Reason).Inc()
	if due, omitted := p.refusals.Allow(status + refusal.Reason); due {
		p.Node.Logger().Warn("the Transit port refused a request", "status", refusal.Status, "reason", refusal.Reason,
			"field", refusal.Field, "client", refusal.Client,
			"source", connectionOf(r).RemoteHost(), "omitted", omitted)
	}
}
