package service

import (
	"container/list"
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/internal/system/accept"
)

// Limits for the clients of ServeHTTP. An answer has no limit of time: it may wait for approvals.
const (
	headerTimeout  = 10 * time.Second
	readTimeout    = 30 * time.Second
	idleTimeout    = 2 * time.Minute
	maxHeaderBytes = 64 << 10
	// maxConnections is the most connections to one TCP port, if the process may have four times as many descriptors.
	maxConnections = 4096
)

// ServeHTTP answers until ctx ends, and returns nil when the requests under way are answered or their
// [WithGracePeriod] is over. It sets the server's limits, log, base context and ConnState.
func ServeHTTP(ctx context.Context, server *http.Server, listener net.Listener, log *slog.Logger) error {
	return ServeLimited(ctx, server, listener, maxConnections, log)
}

// ServeLimited is [ServeHTTP] with a lower limit of TCP connections.
func ServeLimited(ctx context.Context, server *http.Server, listener net.Listener, limit int, log *slog.Logger) error {
	requestCtx, cancel := WithGracePeriod(ctx)
	defer cancel()
	limiter := &connLimiter{idle: map[net.Conn]*list.Element{}}
	if listener.Addr().Network() == "tcp" { // others than the owner can connect, and must not use up the descriptors
		limiter.limit = min(limit, connectionBudget())
	}
	server.ReadHeaderTimeout, server.ReadTimeout, server.IdleTimeout, server.MaxHeaderBytes = headerTimeout, readTimeout, idleTimeout, maxHeaderBytes
	server.ErrorLog = slog.NewLogLogger(log.Handler(), slog.LevelWarn)
	server.BaseContext = func(net.Listener) context.Context { return requestCtx }
	server.ConnState = limiter.trackState
	server.RegisterOnShutdown(limiter.closeUnused)
	defer server.Close()
	serveErr := make(chan error, 1)
	go func() { serveErr <- server.Serve(accept.WithRetry(listener, log)) }()
	select {
	case err := <-serveErr:
		if ctx.Err() == nil {
			return err
		}
	case <-ctx.Done():
	}
	_ = server.Shutdown(requestCtx) // Close ends what is left
	return nil
}

// connectionBudget returns how many connections one port may have.
func connectionBudget() int {
	limit := syscall.Rlimit{Cur: 1024}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) // else the usual limit
	return int(max(1, min(limit.Cur/4, maxConnections)))
}

// connLimiter bounds the connections of a server. One too many closes the one that has been without a
// request for the longest time, which is the new one if all others have a request.
type connLimiter struct {
	limit int // 0: none

	mu    sync.Mutex
	count int
	order list.List // of idleConn, the oldest first
	idle  map[net.Conn]*list.Element
}

// idleConn is a connection without a request.
type idleConn struct {
	net.Conn
	unused bool // it never had one
}

func (c *connLimiter) trackState(conn net.Conn, state http.ConnState) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removeIdleLocked(conn)
	switch state {
	case http.StateIdle:
		c.idle[conn] = c.order.PushBack(idleConn{conn, false})
	case http.StateNew:
		c.idle[conn] = c.order.PushBack(idleConn{conn, true})
		if c.count++; c.limit > 0 && c.count > c.limit {
			oldest := c.order.Front().Value.(idleConn).Conn
			c.removeIdleLocked(oldest)
			oldest.Close()
		}
	case http.StateClosed, http.StateHijacked:
		c.count--
	}
}

func (c *connLimiter) removeIdleLocked(conn net.Conn) {
	if elem := c.idle[conn]; elem != nil {
		c.order.Remove(elem)
		delete(c.idle, conn)
	}
}

// closeUnused closes the connections that browsers open in advance. Shutdown would wait for them.
func (c *connLimiter) closeUnused() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for conn, elem := range c.idle {
		if elem.Value.(idleConn).unused {
			conn.Close()
		}
	}
}
